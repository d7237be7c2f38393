"""Events of single ranks: the steps and choices of workers, and the load of servers."""

from __future__ import annotations

import msgspec

from hpcps.core.events.base import MAX_LISTED, Event
from hpcps.core.units import counted, format_bit_rate, format_bytes, format_seconds

SHARED_MEMORY, ONE_HOST = "shared memory", "the members of a group share one host"
"""The transport and the reduction's reason in a `PathEvent` on one host. Readers compare stored events with them."""
BY_COUNT = "weighted by count"
"""The warning of a `ScriptEvent` about a mean over tokens or class weights."""
PATH_NAMES = {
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
    """A worker switched the codec of a shard.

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
    """Where the optimizer runs from now on (``workers`` or ``servers``), why, and the size of its parameters."""

    on: str
    reason: str
    model_bytes: int = 0

    def __str__(self) -> str:
        return f"the optimizer runs on the {self.on}: {self.reason}"


class PathEvent(Event, frozen=True, kw_only=True):
    """The path that gradients take from now on.

    Args:
        what: ``transport`` of pushes, or ``reduction`` within a group.
        chosen: a value of ``comm.mode`` or ``comm.reduce``, or ``shared memory``.
        bytes_per_s: measured rate of each candidate; empty: none was timed.
        reason: why the path was chosen.
        optimizer_on: where the optimizer runs while this path is in use; with local steps, the outer one.
    """

    what: str
    chosen: str
    bytes_per_s: dict[str, float] = msgspec.field(default_factory=dict)
    reason: str
    optimizer_on: str = ""

    @property
    def method(self) -> str:
        """The chosen path, in words."""
        return "within their host" if self.reason == ONE_HOST else PATH_NAMES.get(self.chosen, self.chosen)

    @property
    def evidence(self) -> str:
        """The reason, with the measured rates."""
        rates = [f"{format_bit_rate(rate)} by {PATH_NAMES.get(name, name)}" for name, rate in self.bytes_per_s.items()]
        return f"{self.reason}; measured {', '.join(rates)}" if rates else self.reason

    def __str__(self) -> str:
        why = "" if self.evidence == ONE_HOST else f" ({self.evidence})"
        return f"{_PATH_USES.get((self.what, self.optimizer_on), self.what)}: {self.method}{why}"


class ScriptEvent(Event, frozen=True, kw_only=True):
    """A notice about the script, such as which loader is balanced, or how its loss is weighted.

    Args:
        text: the message for the user.
        warning: what it warns of, such as `BY_COUNT`; empty if it is no warning.
    """

    text: str
    warning: str = ""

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

    def __str__(self) -> str:
        if not self.uplink_bytes_per_s:
            return f"no slow shared uplink was found among {len(self.hosts)} hosts"
        parts = []
        for number, rate in enumerate(self.uplink_bytes_per_s):
            ranks = sorted(r for host, rack in zip(self.hosts, self.racks, strict=True) if rack == number for r in host)
            named = f"ranks {', '.join(map(str, ranks))}" if len(ranks) <= MAX_LISTED else f"{len(ranks)} ranks"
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
        library: ``mpi``, ``gloo`` or ``nccl`` if it sums over the whole group.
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

    def __str__(self) -> str:
        chunks = f"{counted(self.num_chunks, 'chunk')} of up to {format_bytes(self.chunk_bytes)}"
        if self.is_collective:
            return f"gradients are summed by {'gloo' if self.library == 'gloo' else 'MPI_Iallreduce'}, in {chunks}"
        if self.library == "nccl":
            return "gradients are summed by NCCL, uncompressed"
        if self.num_nodes == 1:
            return "gradients are summed within one host, uncompressed"
        rates = [format_bit_rate(pick(self.link_bytes_per_s)) for pick in (min, max) if self.link_bytes_per_s]
        links = f"over links of {' to '.join(dict.fromkeys(rates))}" if rates else "with each rank as its own host"
        links += f", within each of {self.num_racks} racks first" if self.num_racks else ""
        server_frac = sum(self.fractions[self.num_nodes :])
        who = f"{server_frac:.0%} of them by servers" if server_frac else "by the workers alone"
        return (
            f"gradients are summed in two hops {links}, {who}: {chunks}, push codec"
            f" {', '.join(sorted(set(self.push_codecs)))}, response codec {self.reply_codec}, predicted"
            f" {format_seconds(self.predicted_s)} per step ({self.reason})"
        )


class NotFiniteEvent(Event, frozen=True, kw_only=True):
    """The gradient of a shard, or of a segment of the two-hop exchange, had non-finite elements."""

    step: int
    key: int
    num_elems: int


class LoadEvent(Event, frozen=True, kw_only=True):
    """A server's load in one interval.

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
