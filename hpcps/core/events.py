"""Every event of a run, defined once for who writes and who reads it. Neither reads nor writes files.

A rank's file, ``events-rNNN.jsonl``, holds one JSON object a line: the event's name, when it ended by the wall clock,
the rank, and the event's own fields, with units in their names. The first line is the ``run`` event, which says the
format's version and when the run began: the same on all its ranks, so no reader takes files of two runs for one.
The steps after the first thousand are rows of HDF5 tables with the same fields.

``str(event)`` is what a person reads on the console and in the report.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from hpcps.core.cluster import HostLink
from hpcps.core.config import RunConfig
from hpcps.core.units import format_bit_rate, format_bytes, format_seconds

__all__ = [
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
    "RouteEvent",
    "RowsEvent",
    "RunEvent",
    "ServerEvent",
    "SharesEvent",
    "Span",
    "StaleEvent",
    "StepEvent",
    "SummaryEvent",
    "TopologyEvent",
    "TraceEvent",
]

EVENT_VERSION = 4
"""Changes when a reader of the one before would misread a field; a new event or a new field with a default does not."""
TRACE_REQUEST = "trace-wanted"
"""A file of this name in its folder asks a running job for a trace."""
SPAN_KINDS = ("step", "compute", "reduce", "push", "apply", "answer", "share", "wait")
"""In the order of a step."""
SHARED_MEMORY, ONE_HOST = "shared memory", "the members of a group share one host"
"""In a `PathEvent`: the transport, and the reason for the reduction, where there is no network."""
_MOST_NAMED = 16
"""Ranks that a sentence lists."""


def _name(kind: str) -> str:
    """``GroupingFixedEvent`` is ``grouping_fixed`` in the file."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", kind.removesuffix("Event")).lower()


class Event(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag_field="event", tag=_name):
    """What all events say; the writer fills it in.

    Args:
        t_s: wall clock at the end of what the event tells.
        rank: world rank that wrote it.
    """

    t_s: float = 0.0
    rank: int = -1

    @property
    def name(self) -> str:
        """As in the file."""
        return str(self.__struct_config__.tag)

    def __str__(self) -> str:
        own = (name for name in self.__struct_fields__ if name not in Event.__struct_fields__)
        return f"{self.name}: {', '.join(f'{name} {_short(getattr(self, name))}' for name in own)}"


def _short(value: object) -> str:
    """Four digits of a number are enough to read."""
    if isinstance(value, float):
        return f"{value:.4g}"
    return f"[{', '.join(map(_short, value))}]" if isinstance(value, (list, tuple)) else str(value)


# --- the run -------------------------------------------------------------------------------------------


class RunEvent(Event, frozen=True, kw_only=True):
    """The first line of every file: how the run was set up.

    Args:
        version: of the format.
        began_s: when the run began, the same on all ranks.
        role: server or worker.
        host: of this rank.
        world_size: ranks of the run.
        config: its settings.
        ports_bytes_per_s: what each network port of the host is made for, by name.
    """

    version: int = EVENT_VERSION
    began_s: float
    role: str
    host: str
    world_size: int
    config: RunConfig
    ports_bytes_per_s: dict[str, float] = {}


class EndEvent(Event, frozen=True, kw_only=True):
    """The last line of a rank that ended well: the most memory that it had, and what its host has left."""

    peak_bytes: int
    free_bytes: int


class NetworkEvent(Event, frozen=True, kw_only=True):
    """How each host reaches the first server, measured at the start, and the host of each rank."""

    links: tuple[HostLink, ...]
    hosts: tuple[str, ...]


class ProgressEvent(Event, frozen=True, kw_only=True):
    """How far the run is, every ``log.progress_s`` seconds; all numbers are of the time since the event before.

    Args:
        num_samples: all that were trained on since the start.
        samples_per_s: of all workers together.
        logged: what the script gave to ``job.log``, means over samples; None where one was not finite.
        epoch: the newest, from 0.
        num_epochs: of the script; 0: not known.
        done_frac: part of all their samples; None: not known.
        left_s: until the end; None: not known.
        staleness: the largest, in versions; 0 in one group.
        guard_level: see `GuardEvent`.
        ideal_samples_per_s: what the workers would do if they computed all the time; 0: not known yet.
        s_star: time of equal shares over that of the best ones.
        verdict: the one thing that holds the run back, in few words.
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
        """The same with the last value of what is logged seldom, such as once an epoch."""
        return msgspec.structs.replace(self, logged={**earlier.logged, **self.logged}) if earlier else self

    def __str__(self) -> str:
        parts = [f"epoch {self.epoch + 1}" + (f"/{self.num_epochs}" if self.num_epochs else "")]
        if self.done_frac is not None:
            parts.append(f"{int(100 * self.done_frac)}% done")
        parts.append(f"{self.samples_per_s:,.{0 if self.samples_per_s >= 10 else 2}f} samples/s")
        parts += [f"{name} {_digits(value)}" for name, value in self.logged.items()]
        if self.staleness:
            parts.append(f"staleness up to {self.staleness}")
        if self.guard_level:
            parts.append(f"guard level {self.guard_level}")
        if self.left_s is not None:
            parts.append(
                f"ETA {max(1, self.left_s):.0f} s" if self.left_s < 60 else f"ETA {format_seconds(self.left_s)}"
            )
        return f"{', '.join(parts)}; {self.verdict or 'warming up'}"


class SummaryEvent(Event, frozen=True, kw_only=True):
    """The numbers that a training script reported at its end, by name; None where one was not finite."""

    values: Mapping[str, float | None]


class Span(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Something that a rank did, of one of the ``SPAN_KINDS``, by its own rising clock."""

    kind: str
    began_s: float
    ended_s: float
    what: str
    num_bytes: int


class TraceEvent(Event, frozen=True, kw_only=True):
    """A rank's part of some traced steps.

    Args:
        trace: their name, the same on all ranks.
        spans: what it did.
        lags_s: by rank, the least time from the leaving of its message, by its clock, to the coming, by this one's.
    """

    trace: str
    spans: tuple[Span, ...]
    lags_s: dict[int, float]


# --- workers -------------------------------------------------------------------------------------------


class StepEvent(Event, frozen=True, kw_only=True):
    """One step of one worker: all that its optimizers make of one batch.

    Args:
        step: the worker's own step number, from 1.
        epoch: epoch of the samples, from 0.
        num_samples: samples of this worker in this step.
        compute_s: forward and backward, emulated time included.
        wait_s: time spent waiting for other ranks.
        step_s: from the end of the step before to the end of this one.
        staleness: versions between the parameters used and those on the servers.
        push_bytes: gradient bytes sent in this step: pushes, and the replies of the two-hop exchange.
        pull_bytes: bytes received likewise.
        raw_bytes: what the payloads of the pushes would have been without a codec.
        num_rows: rows of embedding tables that it looked up, each once a batch.
        num_kept_rows: those of them that the worker had kept.
        rows_wait_s: part of ``wait_s`` that it waited for them.
    """

    step: int
    epoch: int
    num_samples: int
    compute_s: float
    wait_s: float
    step_s: float
    staleness: float
    push_bytes: int
    pull_bytes: int
    raw_bytes: int
    num_rows: int = 0
    num_kept_rows: int = 0
    rows_wait_s: float = 0.0


class CodecEvent(Event, frozen=True, kw_only=True):
    """A worker encodes a shard in another way from a step on.

    Args:
        step: the worker's own step number.
        key: shard.
        server: index of its server.
        codec: the codec from now on.
        codec_before: the one before.
        predicted_s: seconds of a push with each codec that was looked at.
        wire_bytes: size of a push with each of them.
        link_bytes_per_s: rate of the link as estimated.
        reason: the choice with its numbers.
    """

    step: int
    key: int
    server: int
    codec: str
    codec_before: str
    predicted_s: dict[str, float]
    wire_bytes: dict[str, int]
    link_bytes_per_s: float
    reason: str

    def __str__(self) -> str:
        return f"rank {self.rank} sends shard {self.key} as {self.codec}, before as {self.codec_before}: {self.reason}"


class OptimizerEvent(Event, frozen=True, kw_only=True):
    """Where the optimizer steps from now on, ``workers`` or ``servers``, and why; the size of its parameters."""

    on: str
    reason: str
    model_bytes: int = 0

    def __str__(self) -> str:
        return f"the optimizer runs on the {self.on}: {self.reason}"


class PathEvent(Event, frozen=True, kw_only=True):
    """The path that gradients take from now on.

    Args:
        what: ``transport`` of pushes, or ``reduction`` of a group.
        chosen: a value of ``comm.mode`` or ``comm.reduce``, or ``shared memory``.
        bytes_per_s: by such a value, as measured; empty: there was no trial.
        reason: for the choice.
        optimizer_on: where the optimizer runs while this path is used.
    """

    what: str
    chosen: str
    bytes_per_s: dict[str, float] = {}
    reason: str
    optimizer_on: str = ""

    def __str__(self) -> str:
        other = (
            "within a host" if self.reason == ONE_HOST else "a ring" if self.optimizer_on == "servers" else "two hops"
        )
        ways = {"rma": "one-sided pushes", "p2p": "messages between hosts", "mpi": "MPI collectives", "servers": other}
        way = f" ({ways[self.chosen]})" if self.chosen in ways else ""
        rates = ", ".join(f"{name} {format_bit_rate(rate)}" for name, rate in self.bytes_per_s.items())
        return f"{self.what}: {self.chosen}{way}: {self.reason}{f'; measured {rates}' if rates else ''}"


class TopologyEvent(Event, frozen=True, kw_only=True):
    """The network as measured.

    Args:
        hosts: world ranks by host: first the nodes of workers, then the hosts of servers.
        num_nodes: of workers.
        link_bytes_per_s: by host.
        racks: by host, a number from 0 that those behind one uplink have in common.
        uplink_bytes_per_s: by that number; empty: no shared uplink was found.
    """

    hosts: tuple[tuple[int, ...], ...]
    num_nodes: int
    link_bytes_per_s: tuple[float, ...]
    racks: tuple[int, ...]
    uplink_bytes_per_s: tuple[float, ...]

    def __str__(self) -> str:
        if not self.uplink_bytes_per_s:
            return f"no slow shared uplink was found among {len(self.hosts)} hosts"
        parts = []
        for number, rate in enumerate(self.uplink_bytes_per_s):
            ranks = sorted(r for host, rack in zip(self.hosts, self.racks, strict=True) if rack == number for r in host)
            named = f"ranks {', '.join(map(str, ranks))}" if len(ranks) <= _MOST_NAMED else f"{len(ranks)} ranks"
            parts.append(f"{named} at {format_bit_rate(rate)}")
        return f"hosts share uplinks: {'; '.join(parts)}"


class ExchangeEvent(Event, frozen=True, kw_only=True):
    """A plan of the gradient exchange of workers that run the optimizer.

    Args:
        hosts: world ranks that take part, by host: first the nodes of workers, then the hosts of servers.
        num_nodes: of workers.
        link_bytes_per_s: by host, as measured; empty on one host.
        fractions: by host, the part of the gradient that it sums.
        num_chunks: of the gradient.
        chunk_bytes: of the largest, uncompressed.
        push_codecs: by node; several are joined by +.
        reply_codec: likewise.
        predicted_s: for which the busiest link or processor is busy in a step.
        reason: for this plan.
        is_collective: MPI sums the chunks, and no host is an aggregator.
        num_racks: that each sum among themselves first; 0: none do.
    """

    hosts: tuple[tuple[int, ...], ...]
    num_nodes: int
    link_bytes_per_s: tuple[float, ...]
    fractions: tuple[float, ...]
    num_chunks: int
    chunk_bytes: int
    push_codecs: tuple[str, ...]
    reply_codec: str
    predicted_s: float
    reason: str
    is_collective: bool = False
    num_racks: int = 0

    def __str__(self) -> str:
        if self.is_collective:
            return (
                f"gradients are summed by MPI_Iallreduce: {self.num_chunks} buckets of {format_bytes(self.chunk_bytes)}"
            )
        if self.num_nodes == 1:
            return "gradients are summed within one host, uncompressed"
        rates = [format_bit_rate(pick(self.link_bytes_per_s)) for pick in (min, max) if self.link_bytes_per_s]
        links = f"over links of {' to '.join(dict.fromkeys(rates))}" if rates else "as if each rank had a host"
        links += f", within each of {self.num_racks} racks first" if self.num_racks else ""
        return (
            f"gradients are summed in two hops {links}, {sum(self.fractions[self.num_nodes :]):.0%} of"
            f" them on servers: {self.num_chunks} chunks of {format_bytes(self.chunk_bytes)}, codecs"
            f" {', '.join(sorted(set(self.push_codecs)))} out and {self.reply_codec} back,"
            f" {format_seconds(self.predicted_s)} a step ({self.reason})"
        )


class NotFiniteEvent(Event, frozen=True, kw_only=True):
    """The gradient of a shard, or of a segment of the two-hop exchange, had elements that are no numbers."""

    step: int
    key: int
    num_elems: int


# --- decisions of the coordinator ------------------------------------------------------------------------


class CapacityEvent(Event, frozen=True, kw_only=True):
    """Fitted step time of each worker: ``fixed_s[i] + per_sample_s[i] * samples`` for rank ``workers[i]``.

    Args:
        workers: world ranks, in order.
        fixed_s: seconds of a step whatever its samples.
        per_sample_s: seconds of a sample.
        error_frac: what the line may be off by.
        per_sample_error_s: standard error of its slope.
        known_samples: where it was last seen to hold.
        most_samples: the most where it was.
        link_s: seconds of a step for its exchange, 0: not known.
        caps: most samples that its memory takes.
        s_star: time of equal shares over that of the best ones.
    """

    workers: tuple[int, ...]
    fixed_s: tuple[float, ...]
    per_sample_s: tuple[float, ...]
    error_frac: tuple[float, ...]
    per_sample_error_s: tuple[float, ...]
    known_samples: tuple[float, ...]
    most_samples: tuple[float, ...]
    link_s: tuple[float, ...]
    caps: tuple[int, ...]
    s_star: float


class SharesEvent(Event, frozen=True, kw_only=True):
    """Shares that hold from a step on: ``counts[i]`` samples for rank ``workers[i]``."""

    step: int
    workers: tuple[int, ...]
    counts: tuple[int, ...]
    reason: str

    def __str__(self) -> str:
        told = ", ".join(f"rank {rank} {count}" for rank, count in zip(self.workers, self.counts, strict=True))
        if len(self.workers) > _MOST_NAMED:
            told = f"{min(self.counts)} to {max(self.counts)} for {len(self.workers)} workers"
        return f"samples of a batch {'stay' if 'kept' in self.reason else 'are now'} {told}: {self.reason}"


class ChangeEvent(Event, frozen=True, kw_only=True):
    """A worker was found to be slower or faster.

    Args:
        worker: its world rank.
        ratio: step time now over what was expected.
        steps: steps since the change, as far as it can be told.
        reason: the finding with its numbers.
    """

    worker: int
    ratio: float
    steps: int
    reason: str

    def __str__(self) -> str:
        return f"rank {self.worker} has another speed: {self.reason}"


class LinksEvent(Event, frozen=True, kw_only=True):
    """Latency and rate of pushes to and pulls from each server, 0: unknown, for the worker of a world rank."""

    worker: int
    push_latency_s: tuple[float, ...]
    push_bytes_per_s: tuple[float, ...]
    pull_latency_s: tuple[float, ...]
    pull_bytes_per_s: tuple[float, ...]


class CostsEvent(Event, frozen=True, kw_only=True):
    """What samples cost was learned anew: the weight of each feature, in units of a mean sample."""

    weights: tuple[float, ...]
    error_frac: float
    reason: str

    def __str__(self) -> str:
        return f"what samples cost is learned anew: {self.reason}"


class GroupingEvent(Event, frozen=True, kw_only=True):
    """The groups of a generation, each the world ranks of its workers.

    The rates are what the workers would do in the groups before and in these, 0 where unknown.
    """

    generation: int
    groups: tuple[tuple[int, ...], ...]
    before_samples_per_s: float
    samples_per_s: float
    reason: str

    def __str__(self) -> str:
        groups = "; ".join(", ".join(map(str, group)) for group in self.groups)
        if sum(sizes := list(map(len, self.groups))) > _MOST_NAMED:
            groups = f"{len(sizes)}, the largest of {max(sizes)}"
        return f"groups of workers are now {groups}: {self.reason}"


class GroupingFixedEvent(Event, frozen=True, kw_only=True):
    """Groups do not change any more."""

    generation: int
    reason: str

    def __str__(self) -> str:
        return f"groups stay as they are: {self.reason}"


class GroupingKeptEvent(Event, frozen=True, kw_only=True):
    """Groups of like speed would be others than those in force, and are predicted not to pay."""

    generation: int
    reason: str

    def __str__(self) -> str:
        return f"groups stay as they are for now: {self.reason}"


class RowsEvent(Event, frozen=True, kw_only=True):
    """The same groups begin anew, because rows of embedding tables move."""

    generation: int
    reason: str

    def __str__(self) -> str:
        return f"rows of embedding tables move: {self.reason}"


class RouteEvent(Event, frozen=True, kw_only=True):
    """It was decided that shards change their servers, or that some should and cannot.

    Args:
        look: number of the look at the servers' load, from 1; 0 before the first.
        keys: shards that move.
        sources: the server of each.
        servers: its server to be.
        num_bytes: of their values.
        stuck: shards that should leave their server and cannot.
        reason: why, with numbers.
    """

    look: int
    keys: tuple[int, ...]
    sources: tuple[int, ...]
    servers: tuple[int, ...]
    num_bytes: int
    stuck: tuple[int, ...]
    reason: str

    def __str__(self) -> str:
        if not self.keys:
            return f"no shard can move: {self.reason}"
        return f"{len(self.keys)} shards move, {format_bytes(self.num_bytes)}: {self.reason}"


class MovedEvent(Event, frozen=True, kw_only=True):
    """A shard is at its new server: what came over, and how long that took."""

    epoch: int
    key: int
    server: int
    num_bytes: int
    seconds: float


class GuardEvent(Event, frozen=True, kw_only=True):
    """The guard rail went to another level: 0 is as the mode says, higher ones are closer to sync.

    Args:
        step: global batches so far.
        level: from now on.
        before: the level until now.
        loss: smoothed; None where there is none.
        best: lowest of it.
        agreement: cosine between gradients of one window.
        staleness: mean, in versions.
        late_frac: part of the pushes that missed their window.
        reason: why, with numbers.
    """

    step: int
    level: int
    before: int
    loss: float | None
    best: float | None
    agreement: float | None
    staleness: float
    late_frac: float
    reason: str

    def __str__(self) -> str:
        return f"guard level {self.level}, it was {self.before}: {self.reason}"


class StaleEvent(Event, frozen=True, kw_only=True):
    """Gradients are so late that a learning rate that is fine in sync mode may be too large."""

    step: int
    staleness: float
    num_groups: int
    reason: str

    def __str__(self) -> str:
        return self.reason


# --- servers -------------------------------------------------------------------------------------------


class LoadEvent(Event, frozen=True, kw_only=True):
    """What a server did in an interval.

    Args:
        server: its index.
        version: newest of any of its shards.
        seconds: length of the interval.
        busy_s: seconds in which it worked, or waited for a processor, as opposed to waited for pushes.
        cpu_s: seconds of processor that it had.
        raw_bytes: gradient bytes that it took in, counted as they were before a codec.
        queue: largest number of frames found waiting at once.
        num_pushes: let into windows.
        num_late: those of them that missed the window of their own step.
        staleness: their mean, in versions.
    """

    server: int
    version: int
    seconds: float
    busy_s: float
    cpu_s: float
    raw_bytes: int
    queue: int
    num_pushes: int
    num_late: int
    staleness: float


class ServerEvent(Event, frozen=True, kw_only=True):
    """A server's counters at the end: ``raw_bytes`` without a codec; staleness in versions over its pushes.

    A push counts where its shard is, not where it was sent on. Weights are samples or what the script weighs by;
    ``num_moves`` counts shards given to other servers, ``num_relayed`` frames sent on to where their shard is;
    ``cost_bias`` is the mean cost of a sample as applied over that as pushed, less 1. The last five fields say what
    became of the pushes of each group, which ``groups`` names by generation and number.
    """

    num_pushes: int
    num_windows: int
    num_refused: int
    num_skipped: int
    payload_bytes: int
    raw_bytes: int
    pushed_weight: float
    applied_weight: float
    refused_weight: float
    staleness_mean: float
    staleness_max: int
    queue_max: int
    num_moves: int
    moved_bytes: int
    num_relayed: int
    cost_bias: float
    groups: tuple[tuple[int, int], ...]
    num_used: tuple[int, ...]
    num_decayed: tuple[int, ...]
    num_dropped: tuple[int, ...]
    num_late: tuple[int, ...]


def _digits(value: float | None) -> str:
    return "nan" if value is None else format(value, ".4f" if abs(value) < 1e9 else ".4g")
