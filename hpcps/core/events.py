"""The event schema, shared by writers and readers. This module does no I/O.

A rank's file, ``events-rNNN.jsonl``, has one JSON object per line: the event's name, its wall-clock end time, the rank,
and the event's fields, with units in their names. The first line is the ``run`` event. It holds the format version and
the start time of the run, which is identical on all ranks and distinguishes the files of different runs. Steps after
the first thousand are rows of HDF5 tables with the same fields.

Class names determine the stored tags, and field names are the stored keys. ``str(event)`` is the text in the log file
and in the report; the console shows the shorter ``headline``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from hpcps.core.cluster import HostLink
from hpcps.core.config import RunConfig
from hpcps.core.units import counted, format_bit_rate, format_bytes, format_seconds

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

_MAX_LISTED = 16
"""Maximum number of ranks listed in a message."""
EVENT_VERSION = 4
"""Incremented when an older reader would misread a field, but not for a new event or a new field with a default."""
TRACE_REQUEST = "trace-wanted"
"""A file of this name in the run directory requests a trace from a running job."""
SPAN_KINDS = ("step", "compute", "reduce", "push", "apply", "answer", "share", "wait")
"""Stored names, in the order in which they occur in a step."""
SHARED_MEMORY, ONE_HOST = "shared memory", "the members of a group share one host"
"""The transport and the reduction's reason in a `PathEvent` on one host. Readers compare stored events with them."""
_PATH_NAMES = {
    "rma": "one-sided pushes",
    "p2p": "messages between hosts",
    "mpi": "MPI collectives",
    "torch": "NCCL or gloo",
    "servers": "the hpcps exchange",  # in which workers sum too, and often no server does
}
_PATH_USES = {
    ("reduction", "workers"): "how workers sum their gradients",
    ("transport", "workers"): "how gradients travel between ranks",
    ("reduction", "servers"): "how a sync group sums its gradients before a push",
    ("transport", "servers"): "how pushes reach the servers",
}


def _name(kind: str) -> str:
    """``GroupingFixedEvent`` is ``grouping_fixed`` in the file."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", kind.removesuffix("Event")).lower()


class Event(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag_field="event", tag=_name):
    """The fields of every event, filled in by the writer.

    Args:
        t_s: wall-clock time at the end of the event.
        rank: world rank of the writer.
    """

    t_s: float = 0.0
    rank: int = -1

    @property
    def name(self) -> str:
        """The event's tag in the file."""
        return str(self.__struct_config__.tag)

    @property
    def is_logged(self) -> bool:
        """Whether the log file has its text. Frequent measurements are only events."""
        return True

    @property
    def headline(self) -> str:
        """Its line on the console; empty: none."""
        return str(self) if self.is_logged else ""

    def __str__(self) -> str:
        own = (name for name in self.__struct_fields__ if name not in Event.__struct_fields__)
        return f"{self.name}: {', '.join(f'{name} {_short(getattr(self, name))}' for name in own)}"


def _short(value: object) -> str:
    """Format a value, with floats rounded to four digits."""
    if isinstance(value, float):
        return f"{value:.4g}"
    return f"[{', '.join(map(_short, value))}]" if isinstance(value, (list, tuple)) else str(value)


# --- the run as a whole: setup, progress, traces and end ---------------------------------------------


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
    """Each host's link to the first server, measured at startup, the host of each rank, and each host's CPUs."""

    links: tuple[HostLink, ...]
    hosts: tuple[str, ...]
    num_cpus: dict[str, int] = msgspec.field(default_factory=dict)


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
        guard_level: sync level, in stored runs only; see `GuardEvent`.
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


# --- workers and servers -----------------------------------------------------------------------------


class StepEvent(Event, frozen=True, kw_only=True):
    """One step of one worker: one batch, including all optimizers.

    Args:
        step: the worker's own step number, from 1.
        epoch: epoch of the samples, from 0.
        num_samples: local batch size.
        compute_s: forward and backward time, including emulated time.
        wait_s: time spent waiting for other ranks.
        step_s: time since the end of the previous step.
        staleness: versions between the parameters used and those on the servers.
        push_bytes: gradient bytes sent: pushes, and the responses of the two-hop exchange.
        pull_bytes: the corresponding bytes received; a pull that overlaps with the next step counts there.
        raw_bytes: uncompressed size of the pushes.
        num_rows: distinct embedding rows looked up per batch.
        num_kept_rows: the looked-up rows that were in the worker's row cache.
        rows_wait_s: the part of ``wait_s`` spent waiting for rows.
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
    """A worker switched the codec of a shard. Only stored runs have it.

    Args:
        step: the worker's own step number.
        key: the shard's key.
        server: index of its server.
        codec: the new codec.
        codec_before: the previous codec.
        predicted_s: predicted push time of each candidate codec.
        wire_bytes: push size of each candidate codec.
        link_bytes_per_s: estimated bandwidth of the link.
        reason: why the codec was chosen.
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
        return f"rank {self.rank} sends shard {self.key} as {self.codec} instead of {self.codec_before}: {self.reason}"


class OptimizerEvent(Event, frozen=True, kw_only=True):
    """Where the optimizer runs (``workers`` or ``servers``), why, and the size of its parameters."""

    on: str
    reason: str
    model_bytes: int = 0
    headline = ""

    def __str__(self) -> str:
        return f"the optimizer runs on the {self.on}: {self.reason}"


class PathEvent(Event, frozen=True, kw_only=True):
    """The path that gradients take from now on.

    Args:
        what: ``transport`` of pushes, or ``reduction`` within a group.
        chosen: a value of ``comm.mode`` or ``comm.reduce``, or ``shared memory``.
        bytes_per_s: in stored runs, the measured rate of each candidate.
        reason: why the path was chosen.
        optimizer_on: where the optimizer runs while this path is in use; with local steps, the outer one.
        codec: what ``auto`` has chosen for the pushes; empty: no shard has that rule.
    """

    what: str
    chosen: str
    bytes_per_s: dict[str, float] = msgspec.field(default_factory=dict)
    reason: str
    optimizer_on: str = ""
    codec: str = ""

    @property
    def headline(self) -> str:
        """Only torch's reduction has a line, with the reason; an `ExchangeEvent` follows the others."""
        of_reduction = str(self) if self.chosen == "torch" else ""
        return of_reduction if self.what == "reduction" else self._choice()

    def _choice(self) -> str:
        method = "within their host" if self.reason == ONE_HOST else _PATH_NAMES.get(self.chosen, self.chosen)
        codec = f", as {self.codec}" if self.codec not in ("", "none") else ""
        return f"{_PATH_USES.get((self.what, self.optimizer_on), self.what)}: {method}{codec}"

    def __str__(self) -> str:
        rates = [f"{format_bit_rate(rate)} by {_PATH_NAMES.get(name, name)}" for name, rate in self.bytes_per_s.items()]
        evidence = f"{self.reason}; measured {', '.join(rates)}" if rates else self.reason
        return self._choice() if evidence == ONE_HOST else f"{self._choice()} ({evidence})"


class ScriptEvent(Event, frozen=True, kw_only=True):
    """A notice about the script, such as which of its modules are balanced.

    Args:
        text: the message for the user.
        warning: what it warns of; empty if it is no warning.
    """

    text: str
    warning: str = ""

    @property
    def is_logged(self) -> bool:
        """A worker has logged a warning itself."""
        return not self.warning

    def __str__(self) -> str:
        return self.text


class TopologyEvent(Event, frozen=True, kw_only=True):
    """The measured network topology.

    Args:
        hosts: world ranks by host: worker nodes first, then server hosts.
        num_nodes: number of worker nodes.
        link_bytes_per_s: bandwidth by host.
        racks: rack index of each host, from 0; the hosts of a rack share an uplink.
        uplink_bytes_per_s: bandwidth by rack; empty: no shared uplink was found.
    """

    hosts: tuple[tuple[int, ...], ...]
    num_nodes: int
    link_bytes_per_s: tuple[float, ...]
    racks: tuple[int, ...]
    uplink_bytes_per_s: tuple[float, ...]

    @property
    def headline(self) -> str:
        """Empty unless an uplink was found."""
        return str(self) if self.uplink_bytes_per_s else ""

    def __str__(self) -> str:
        if not self.uplink_bytes_per_s:
            return f"no slow shared uplink was found among {len(self.hosts)} hosts"
        parts = []
        for number, rate in enumerate(self.uplink_bytes_per_s):
            ranks = sorted(r for host, rack in zip(self.hosts, self.racks, strict=True) if rack == number for r in host)
            named = f"ranks {', '.join(map(str, ranks))}" if len(ranks) <= _MAX_LISTED else f"{len(ranks)} ranks"
            parts.append(f"{named} at {format_bit_rate(rate)}")
        return f"hosts share uplinks: {'; '.join(parts)}"


class ExchangeEvent(Event, frozen=True, kw_only=True):
    """The plan of the gradient exchange in the first worker's group.

    Args:
        hosts: participating world ranks by host: worker nodes first, then server hosts.
        num_nodes: number of worker nodes.
        link_bytes_per_s: measured bandwidth by host; empty on one host.
        fractions: fraction of the gradient that each host reduces.
        num_chunks: number of gradient chunks.
        chunk_bytes: uncompressed size of the largest chunk.
        push_codecs: codec by node; several codecs are joined by +.
        reply_codec: codec of the responses, in the same format.
        predicted_s: busy time per step of the busiest link or CPU.
        reason: why this plan was chosen.
        is_collective: a collective reduces the chunks, and no host is an aggregator.
        num_racks: number of racks that reduce internally first; 0: none do.
        library: ``mpi`` or ``nccl``, in stored runs also ``gloo``, if it sums over the whole group.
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
    library: str = ""

    @property
    def headline(self) -> str:
        """The path and the codecs."""
        if self.is_collective:
            return f"gradients are summed by {'gloo' if self.library == 'gloo' else 'MPI_Iallreduce'}"
        if self.library == "nccl":
            return "gradients are summed by NCCL, uncompressed"
        if self.num_nodes == 1:
            return "gradients are summed within one host, uncompressed"
        codecs = ", ".join(sorted(set(self.push_codecs)))
        return f"gradients are summed in two hops, {'uncompressed' if codecs == 'none' else f'as {codecs}'}"

    def __str__(self) -> str:
        chunks = f"{counted(self.num_chunks, 'chunk')} of up to {format_bytes(self.chunk_bytes)}"
        if self.is_collective:
            return f"{self.headline}, in {chunks}"
        if self.num_nodes == 1:
            return self.headline
        rates = [format_bit_rate(pick(self.link_bytes_per_s)) for pick in (min, max) if self.link_bytes_per_s]
        links = f"over links of {' to '.join(dict.fromkeys(rates))}" if rates else "with each rank as its own host"
        links += f", within each of {self.num_racks} racks first" if self.num_racks else ""
        server_frac = sum(self.fractions[self.num_nodes :])
        who = f"{server_frac:.0%} of them by servers" if server_frac else "by the workers alone"
        return (
            f"{self.headline}, {links}, {who}: {chunks}, response codec {self.reply_codec}, predicted"
            f" {format_seconds(self.predicted_s)} per step ({self.reason})"
        )


class NotFiniteEvent(Event, frozen=True, kw_only=True):
    """The gradient of a shard, or of a segment of the two-hop exchange, had non-finite elements."""

    step: int
    key: int
    num_elems: int


class LoadEvent(Event, frozen=True, kw_only=True):
    """A server's load, written every ``log.progress_s`` seconds.

    Args:
        server: its index.
        version: latest version of any of its shards.
        seconds: length of the interval.
        busy_s: time spent working or waiting for a CPU, as opposed to waiting for pushes.
        cpu_s: CPU time used.
        raw_bytes: uncompressed size of the gradients received.
        queue: peak number of queued frames.
        num_pushes: pushes admitted to windows.
        num_late: admitted pushes that missed the window of their own step.
        staleness: mean staleness of admitted pushes, in versions.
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
    """A server's final counters. ``raw_bytes`` is uncompressed, and staleness is in versions, over its pushes.

    A forwarded push counts at the server that holds its shard. Weights are sample counts or the script's own weights.
    ``num_moves`` counts shards migrated away, and ``num_relayed`` frames forwarded to a shard's new server.
    ``cost_bias`` is the mean sample cost as applied over that as pushed, minus 1. The last four fields count the
    outcomes of the pushes of each group in ``groups``, which are (generation, index) pairs.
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


# --- the coordinator: fitted speeds, and its decisions -----------------------------------------------


class CapacityEvent(Event, frozen=True, kw_only=True):
    """Fitted step time of each worker: ``fixed_s[i] + per_sample_s[i] * samples`` for rank ``workers[i]``.

    Args:
        workers: world ranks, in order.
        fixed_s: time per step that is independent of the batch size.
        per_sample_s: time per sample.
        error_frac: relative error of the fit.
        per_sample_error_s: standard error of the slope.
        known_samples: batch size at which the fit was last confirmed.
        most_samples: largest batch size at which it was confirmed.
        link_s: communication time per step; 0: unknown.
        caps: largest batch size that fits in memory.
        s_star: step time with equal batch sizes over that with optimal ones.
        memory_bound: world ranks of the workers whose memory keeps them from a larger batch.
        memory_gain: step time with optimal sizes over that without the memory caps.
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
    memory_bound: tuple[int, ...] = ()
    memory_gain: float = 1.0
    is_logged = False


class SharesEvent(Event, frozen=True, kw_only=True):
    """The local batch sizes from a step on: ``counts[i]`` samples for rank ``workers[i]``."""

    step: int
    workers: tuple[int, ...]
    counts: tuple[int, ...]
    reason: str

    def __str__(self) -> str:
        sizes = ", ".join(f"{count} on rank {rank}" for rank, count in zip(self.workers, self.counts, strict=True))
        if len(self.workers) > _MAX_LISTED:
            sizes = f"{min(self.counts)} to {max(self.counts)} on {len(self.workers)} workers"
        return f"local batch sizes {'remain' if 'kept' in self.reason else 'are now'} {sizes}: {self.reason}"


class ChangeEvent(Event, frozen=True, kw_only=True):
    """A worker became slower or faster.

    Args:
        worker: its world rank.
        ratio: new step time over the expected one.
        steps: estimated number of steps since the change.
        reason: the evidence.
    """

    worker: int
    ratio: float
    steps: int
    reason: str
    is_logged = False

    def __str__(self) -> str:
        return f"rank {self.worker} changed speed: {self.reason}"


class LinksEvent(Event, frozen=True, kw_only=True):
    """The bandwidth of the responses from each server to one worker; 0: unknown. Only stored runs have the rest."""

    worker: int
    pull_bytes_per_s: tuple[float, ...]
    pull_latency_s: tuple[float, ...] = ()
    push_bytes_per_s: tuple[float, ...] = ()
    push_latency_s: tuple[float, ...] = ()
    is_logged = False


class CostsEvent(Event, frozen=True, kw_only=True):
    """Sample costs were relearned: the weight of each feature, in units of a mean sample."""

    weights: tuple[float, ...]
    error_frac: float
    reason: str

    def __str__(self) -> str:
        return f"sample costs were updated: {self.reason}"


class _GroupsEvent(Event, frozen=True, kw_only=True):
    """A decision about the groups. Its reason has details, such as predictions, after a semicolon."""

    generation: int
    reason: str

    @property
    def headline(self) -> str:
        """The text without the details."""
        return str(self).removesuffix(self.reason) + self.reason.partition(";")[0]


class GroupingEvent(_GroupsEvent, frozen=True, kw_only=True):
    """The groups of a generation, each as the world ranks of its workers.

    The rates are the predicted throughputs of the previous and the new groups; 0: unknown.
    """

    groups: tuple[tuple[int, ...], ...]
    before_samples_per_s: float
    samples_per_s: float

    def __str__(self) -> str:
        groups = "ranks " + ", ".join(str(list(group)) for group in self.groups)
        if sum(sizes := list(map(len, self.groups))) > _MAX_LISTED:
            groups = f"{len(sizes)}, the largest of {max(sizes)}"
        return f"worker groups are now {groups}: {self.reason}"


class GroupingFixedEvent(_GroupsEvent, frozen=True, kw_only=True):
    """The groups will not change again."""

    def __str__(self) -> str:
        return f"worker groups are now fixed: {self.reason}"


class GroupingKeptEvent(_GroupsEvent, frozen=True, kw_only=True):
    """The groups stay, because no others are predicted to be better. The period of their local steps may change."""

    def __str__(self) -> str:
        return f"worker groups are kept for now: {self.reason}"


class RowsEvent(_GroupsEvent, frozen=True, kw_only=True):
    """The same groups start a new generation, because embedding rows migrate."""

    def __str__(self) -> str:
        return f"migrating embedding rows: {self.reason}"


class RouteEvent(Event, frozen=True, kw_only=True):
    """A decision that shards migrate, or that some should but cannot.

    Args:
        look: number of the server load sample, from 1; 0 before the first.
        keys: the shards that migrate.
        sources: the current server of each.
        servers: the new server of each.
        num_bytes: total size of their values.
        stuck: shards that should leave their server but cannot.
        reason: the evidence.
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
            return f"no shard can migrate: {self.reason}"
        return f"migrating {counted(len(self.keys), 'shard')}, {format_bytes(self.num_bytes)}: {self.reason}"


class MovedEvent(Event, frozen=True, kw_only=True):
    """A shard arrived at its new server: the bytes transferred and the duration."""

    epoch: int
    key: int
    server: int
    num_bytes: int
    seconds: float
    is_logged = False


class GuardEvent(Event, frozen=True, kw_only=True):
    """Only in logs up to version 0.3.0: a diverging run changed its sync level, from 0 (its mode) to 3 (sync).

    Args:
        step: global batches so far.
        level: the new level.
        before: the previous level.
        loss: smoothed loss; None: none was logged.
        best: lowest smoothed loss.
        agreement: cosine similarity of the gradients in one window.
        staleness: mean staleness, in versions.
        late_frac: fraction of pushes that missed their window.
        reason: the evidence.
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
        return f"divergence monitor: sync level {self.level}, was {self.before}: {self.reason}"


class StaleEvent(Event, frozen=True, kw_only=True):
    """Gradients are so stale that a learning rate that works in sync mode may be too large."""

    step: int
    staleness: float
    num_groups: int
    reason: str

    def __str__(self) -> str:
        return self.reason
