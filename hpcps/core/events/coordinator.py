"""Events of the coordinator: fitted speeds, and its decisions on batch sizes, groups and routes."""

from __future__ import annotations

from hpcps.core.events.base import MAX_LISTED, Event
from hpcps.core.units import counted, format_bytes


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


class SharesEvent(Event, frozen=True, kw_only=True):
    """The local batch sizes from a step on: ``counts[i]`` samples for rank ``workers[i]``."""

    step: int
    workers: tuple[int, ...]
    counts: tuple[int, ...]
    reason: str

    @property
    def is_early(self) -> bool:
        """Whether the sizes are those of the warm-up."""
        return self.reason.startswith("warm-up")

    def __str__(self) -> str:
        sizes = ", ".join(f"{count} on rank {rank}" for rank, count in zip(self.workers, self.counts, strict=True))
        if len(self.workers) > MAX_LISTED:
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

    def __str__(self) -> str:
        return f"rank {self.worker} changed speed: {self.reason}"


class LinksEvent(Event, frozen=True, kw_only=True):
    """Latency and bandwidth of one worker's pushes to and pulls from each server; 0: unknown."""

    worker: int
    push_latency_s: tuple[float, ...]
    push_bytes_per_s: tuple[float, ...]
    pull_latency_s: tuple[float, ...]
    pull_bytes_per_s: tuple[float, ...]


class CostsEvent(Event, frozen=True, kw_only=True):
    """Sample costs were relearned: the weight of each feature, in units of a mean sample."""

    weights: tuple[float, ...]
    error_frac: float
    reason: str

    def __str__(self) -> str:
        return f"sample costs were updated: {self.reason}"


class GroupingEvent(Event, frozen=True, kw_only=True):
    """The groups of a generation, each as the world ranks of its workers.

    The rates are the predicted throughputs of the previous and the new groups; 0: unknown.
    """

    generation: int
    groups: tuple[tuple[int, ...], ...]
    before_samples_per_s: float
    samples_per_s: float
    reason: str

    def __str__(self) -> str:
        groups = "; ".join(", ".join(map(str, group)) for group in self.groups)
        if sum(sizes := list(map(len, self.groups))) > MAX_LISTED:
            groups = f"{len(sizes)}, the largest of {max(sizes)}"
        return f"worker groups are now {groups}: {self.reason}"


class GroupingFixedEvent(Event, frozen=True, kw_only=True):
    """The groups will not change again."""

    generation: int
    reason: str

    def __str__(self) -> str:
        return f"worker groups are now fixed: {self.reason}"


class GroupingKeptEvent(Event, frozen=True, kw_only=True):
    """The groups stay, because no others are predicted to be better. The period of their local steps may change."""

    generation: int
    reason: str

    def __str__(self) -> str:
        return f"worker groups are kept for now: {self.reason}"


class RowsEvent(Event, frozen=True, kw_only=True):
    """The same groups start a new generation, because embedding rows migrate."""

    generation: int
    reason: str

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


class GuardEvent(Event, frozen=True, kw_only=True):
    """The divergence monitor changed the sync level. Level 0 is the configured mode; higher is closer to sync.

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
