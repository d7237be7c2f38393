"""The event schema, shared by writers and readers. This package does no I/O.

A rank's file, ``events-rNNN.jsonl``, has one JSON object per line: the event's name, its wall-clock end time, the rank,
and the event's fields, with units in their names. The first line is the ``run`` event. It holds the format version and
the start time of the run, which is identical on all ranks and distinguishes the files of different runs. Steps after
the first thousand are rows of HDF5 tables with the same fields.

Class names determine the stored tags, and field names are the stored keys. ``str(event)`` is the text on the console
and in the report.
"""

from hpcps.core.events.base import Event
from hpcps.core.events.coordinator import (
    CapacityEvent,
    ChangeEvent,
    CostsEvent,
    GroupingEvent,
    GroupingFixedEvent,
    GroupingKeptEvent,
    GuardEvent,
    LinksEvent,
    MovedEvent,
    RouteEvent,
    RowsEvent,
    SharesEvent,
    StaleEvent,
)
from hpcps.core.events.ranks import (
    BY_COUNT,
    ONE_HOST,
    SHARED_MEMORY,
    CodecEvent,
    ExchangeEvent,
    LoadEvent,
    NotFiniteEvent,
    OptimizerEvent,
    PathEvent,
    ScriptEvent,
    ServerEvent,
    StepEvent,
    TopologyEvent,
)
from hpcps.core.events.run import (
    EVENT_VERSION,
    SPAN_KINDS,
    TRACE_REQUEST,
    EndEvent,
    NetworkEvent,
    ProgressEvent,
    ProgressLine,
    RunEvent,
    Span,
    SummaryEvent,
    TraceEvent,
)

__all__ = [
    "BY_COUNT",
    "EVENT_VERSION",
    "ONE_HOST",
    "SHARED_MEMORY",
    "SPAN_KINDS",
    "TRACE_REQUEST",
    "CapacityEvent",
    "ChangeEvent",
    "CodecEvent",
    "CostsEvent",
    "EndEvent",
    "Event",
    "ExchangeEvent",
    "GroupingEvent",
    "GroupingFixedEvent",
    "GroupingKeptEvent",
    "GuardEvent",
    "LinksEvent",
    "LoadEvent",
    "MovedEvent",
    "NetworkEvent",
    "NotFiniteEvent",
    "OptimizerEvent",
    "PathEvent",
    "ProgressEvent",
    "ProgressLine",
    "RouteEvent",
    "RowsEvent",
    "RunEvent",
    "ScriptEvent",
    "ServerEvent",
    "SharesEvent",
    "Span",
    "StaleEvent",
    "StepEvent",
    "SummaryEvent",
    "TopologyEvent",
    "TraceEvent",
]
