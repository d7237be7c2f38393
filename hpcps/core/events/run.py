"""Events of the run as a whole: its setup, progress, traces and end."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from hpcps.core.cluster import HostLink
from hpcps.core.config import RunConfig
from hpcps.core.events.base import Event
from hpcps.core.units import format_seconds

EVENT_VERSION = 4
"""Incremented when an older reader would misread a field, but not for a new event or a new field with a default."""
TRACE_REQUEST = "trace-wanted"
"""A file of this name in the run directory requests a trace from a running job."""
SPAN_KINDS = ("step", "compute", "reduce", "push", "apply", "answer", "share", "wait")
"""Stored names, in the order in which they occur in a step."""


class RunEvent(Event, frozen=True, kw_only=True):
    """The first line of every file: the setup of the run.

    Args:
        version: format version.
        began_s: start time of the run, identical on all ranks.
        role: server or worker.
        host: host of this rank.
        world_size: number of ranks.
        config: the run's settings.
        ports_bytes_per_s: nominal speed of each network interface of the host, by name.
    """

    version: int = EVENT_VERSION
    began_s: float
    role: str
    host: str
    world_size: int
    config: RunConfig
    ports_bytes_per_s: dict[str, float] = msgspec.field(default_factory=dict)


class EndEvent(Event, frozen=True, kw_only=True):
    """The last line of a rank that finished normally: its peak memory and its host's free memory."""

    peak_bytes: int
    free_bytes: int


class NetworkEvent(Event, frozen=True, kw_only=True):
    """Each host's link to the first server, measured at startup, and the host of each rank."""

    links: tuple[HostLink, ...]
    hosts: tuple[str, ...]


class ProgressLine(msgspec.Struct, frozen=True, kw_only=True):
    """The formatted fields of a progress line, which a display can drop one by one to fit its width."""

    epoch: str
    done_percent: int | None = None
    throughput: str
    details: tuple[str, ...] = ()
    eta: str = ""
    diagnosis: str

    @property
    def status(self) -> str:
        """The line without the diagnosis."""
        done = "" if self.done_percent is None else f"{self.done_percent}% done"
        return ", ".join(filter(None, (self.epoch, done, self.throughput, *self.details, self.eta)))

    def __str__(self) -> str:
        return f"{self.status}; {self.diagnosis}"


class ProgressEvent(Event, frozen=True, kw_only=True):
    """The run's progress, written every ``log.progress_s`` seconds. Rates and means cover that interval.

    Args:
        num_samples: samples trained on since the start.
        samples_per_s: total throughput.
        logged: values passed to ``job.log``, averaged over samples; None if not finite.
        epoch: latest epoch, from 0.
        num_epochs: total number of epochs; 0: unknown.
        done_frac: fraction of all samples that are done; None: unknown.
        left_s: estimated remaining time; None: unknown.
        staleness: maximum staleness in versions; 0 with a single group.
        guard_level: sync level; see `GuardEvent`.
        ideal_samples_per_s: throughput if all workers computed all the time; 0: not known yet.
        s_star: step time with equal batch sizes over that with optimal ones.
        verdict: the bottleneck diagnosis, in a few words.
    """

    num_samples: int
    samples_per_s: float
    logged: Mapping[str, float | None]
    epoch: int = 0
    num_epochs: int = 0
    done_frac: float | None = None
    left_s: float | None = None
    staleness: int = 0
    guard_level: int = 0
    ideal_samples_per_s: float = 0.0
    s_star: float = 1.0
    verdict: str = ""

    def after(self, earlier: ProgressEvent | None) -> ProgressEvent:
        """Return a copy that carries over values that are logged rarely, such as once per epoch."""
        return msgspec.structs.replace(self, logged={**earlier.logged, **self.logged}) if earlier else self

    def line(self) -> ProgressLine:
        """Format the fields for display."""
        details = [f"{name} {_digits(value)}" for name, value in self.logged.items()]
        if self.staleness:
            details.append(f"staleness up to {self.staleness}")
        if self.guard_level:
            details.append(f"sync level {self.guard_level}")
        eta = ""
        if self.left_s is not None:
            eta = f"ETA {max(1, self.left_s):.0f} s" if self.left_s < 60 else f"ETA {format_seconds(self.left_s)}"
        return ProgressLine(
            epoch=f"epoch {self.epoch + 1}" + (f"/{self.num_epochs}" if self.num_epochs else ""),
            done_percent=None if self.done_frac is None else int(100 * self.done_frac),
            throughput=f"{self.samples_per_s:,.{0 if self.samples_per_s >= 10 else 2}f} samples/s",
            details=tuple(details),
            eta=eta,
            diagnosis=self.verdict or "warming up",
        )

    def __str__(self) -> str:
        return str(self.line())


class SummaryEvent(Event, frozen=True, kw_only=True):
    """The values that the script passed to ``job.summary``, by name; None if not finite."""

    values: Mapping[str, float | None]


class Span(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An interval of one of the ``SPAN_KINDS`` on a rank's monotonic clock."""

    kind: str
    began_s: float
    ended_s: float
    what: str
    num_bytes: int


class TraceEvent(Event, frozen=True, kw_only=True):
    """One rank's part of a trace.

    Args:
        trace: name of the trace, identical on all ranks.
        spans: the rank's activity.
        lags_s: by peer rank, the minimum of a tick's arrival time (own clock) minus its send time (peer's clock).
    """

    trace: str
    spans: tuple[Span, ...]
    lags_s: dict[int, float]


def _digits(value: float | None) -> str:
    return "nan" if value is None else format(value, ".4f" if abs(value) < 1e9 else ".4g")
