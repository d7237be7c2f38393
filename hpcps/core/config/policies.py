"""Settings of the policies."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config.deprecated import accepts_deprecated
from hpcps.core.config.fields import require, setting
from hpcps.core.decay import DECAY_RULES

__all__ = [
    "CapacityConfig",
    "GroupingConfig",
    "GuardConfig",
    "MergeConfig",
    "PartitionConfig",
    "RoutingConfig",
    "StalenessConfig",
    "WindowConfig",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class CapacityConfig:
    """Measurement of worker speeds."""

    warmup_steps: int = setting(20, "number of timed steps before the first fit of the speed model, at least 20")
    drop_steps: int = setting(2, "number of initial steps that the speed model ignores, at least 1")
    interval_steps: int = setting(100, "steps between periodic refits of the speed estimate, at least 1")
    dead_band_frac: float = setting(
        0.05, "local batch sizes change only if that saves this fraction of the step time, 0 to below 1"
    )
    change_frac: float = setting(
        0.15, "relative change in step time that is reported, above 0; smaller changes are tracked silently"
    )
    history_steps: int = setting(64, "timed steps kept per worker, at least 20; warmup_steps is used if it is larger")
    prior: tuple[float, ...] = setting(
        (), "relative worker speeds in rank order; the flag also accepts a profile.json; empty: unknown"
    )
    follow: bool = setting(True, "adapt local batch sizes to speed changes; off: keep the sizes from the warm-up")
    probe: bool = setting(False, "stop the script after the warm-up and save nothing; set by hpcps probe")
    compare_batches: int = setting(
        0, "with probe, save the first gradients and stop after this many batches instead; set by hpcps compare"
    )
    compare_even: bool = setting(False, "keep the batches of those gradients even; set by hpcps compare")

    def __post_init__(self) -> None:
        require(self.warmup_steps >= 20, "capacity.warmup_steps", self.warmup_steps, "at least 20", "raise it")
        require(self.drop_steps >= 1, "capacity.drop_steps", self.drop_steps, "at least 1", "raise it")
        require(self.interval_steps >= 1, "capacity.interval_steps", self.interval_steps, "at least 1", "raise it")
        require(0 <= self.dead_band_frac < 1, "capacity.dead_band_frac", self.dead_band_frac, "0 to 1", "try 0.05")
        require(self.change_frac > 0, "capacity.change_frac", self.change_frac, "above 0", "try 0.15")
        require(self.history_steps >= 20, "capacity.history_steps", self.history_steps, "at least 20", "raise it")
        require(all(v > 0 for v in self.prior), "capacity.prior", self.prior, "positive speeds", "write 3:2:1:1")

    @property
    def settle_steps(self) -> int:
        """Number of steps before the first fit."""
        return self.drop_steps + self.warmup_steps


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionConfig:
    """Bounds on a worker's local batch size."""

    min_share: int = setting(
        1, "minimum local batch size; if 2 or more, a final batch that is too small is merged into the previous one"
    )
    max_share: int = setting(0, "maximum local batch size; 0: no limit")
    caps: tuple[int, ...] = setting(
        (), "maximum local batch size of each worker in rank order, 0: no limit for that worker; empty: no limits"
    )
    multiple: int = setting(
        0,
        "local batch sizes are multiples of this; 0: automatic, with few sizes if a new one needs compilation or"
        " autotuning; 1: any size, whatever a new one costs",
    )
    micro_batches: bool = setting(
        True, "move whole micro-batches between the workers of a DDP script that accumulates; off: only cut batches"
    )

    def __post_init__(self) -> None:
        require(self.min_share >= 0, "partition.min_batch_size", self.min_share, "0 or more", "raise it")
        require(
            self.max_share == 0 or self.max_share >= max(1, self.min_share),
            "partition.max_batch_size",
            self.max_share,
            f"0 or at least partition.min_batch_size = {self.min_share}",
            "raise it",
        )
        require(all(cap >= 0 for cap in self.caps), "partition.caps", self.caps, "0 or more each", "write 64:64:0:0")
        require(self.multiple >= 0, "partition.multiple", self.multiple, "0 or more", "try 8")


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupingConfig:
    """Regrouping of workers in hybrid mode."""

    regroup: bool = setting(True, "regroup workers when their speeds change; off: keep the first groups")
    hold_steps: int = setting(50, "minimum number of steps per worker between two regroupings, at least 1")
    margin_frac: float = setting(0.1, "hysteresis before a worker leaves its speed class, as a fraction, 0 to below 1")

    def __post_init__(self) -> None:
        require(self.hold_steps >= 1, "grouping.hold_steps", self.hold_steps, "at least 1", "raise it")
        require(0 <= self.margin_frac < 1, "grouping.margin_frac", self.margin_frac, "0 to below 1", "try 0.1")


@accepts_deprecated("routing")
@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingConfig:
    """Placement of shards on servers, and shard migration."""

    move: bool = setting(True, "migrate shards away from a server that is a bottleneck; off: shards never move")
    interval_steps: int = setting(50, "steps between samples of the server load, at least 1")
    min_gain_frac: float = setting(0.05, "fraction of the server time that a migration must save, 0 to below 1")
    horizon_steps: int = setting(500, "steps within which a migration must recover its cost, at least 1")
    hold_intervals: int = setting(3, "load samples before a migrated shard may move again, 0 or more")
    servers: tuple[int, ...] = setting(
        (), "indices of the servers that hold shards, until job.use_servers changes them; empty: all"
    )

    def __post_init__(self) -> None:
        require(self.interval_steps >= 1, "routing.interval_steps", self.interval_steps, "at least 1", "raise it")
        require(0 <= self.min_gain_frac < 1, "routing.min_gain_frac", self.min_gain_frac, "0 to below 1", "try 0.05")
        require(self.horizon_steps >= 1, "routing.horizon_steps", self.horizon_steps, "at least 1", "raise it")
        require(self.hold_intervals >= 0, "routing.hold_intervals", self.hold_intervals, "0 or more", "raise it")
        distinct = len(set(self.servers)) == len(self.servers) and all(server >= 0 for server in self.servers)
        require(distinct, "routing.servers", self.servers, "distinct numbers of 0 or more", "write 0:1")


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardConfig:
    """The divergence monitor, which moves a run with several groups towards sync mode and back."""

    enabled: bool = setting(True, "synchronize groups more tightly while loss or gradients diverge (async, hybrid)")
    loss_name: str = setting("loss", "name under which the script logs its loss with job.log")
    loss_rise_frac: float = setting(
        0.1, "relative rise of the smoothed loss over its minimum that counts as divergence, above 0"
    )
    min_agreement: float = setting(
        -0.2, "mean cosine similarity of the groups' gradients below which they count as diverged, -1 to 1; -1: never"
    )
    hold_steps: int = setting(50, "minimum number of steps between changes of the sync level, at least 1")

    def __post_init__(self) -> None:
        require(bool(self.loss_name), "divergence.loss_name", self.loss_name, "a name", "write loss")
        require(self.loss_rise_frac > 0, "divergence.loss_rise_frac", self.loss_rise_frac, "above 0", "try 0.1")
        require(-1 <= self.min_agreement <= 1, "divergence.min_agreement", self.min_agreement, "-1 to 1", "try -0.2")
        require(self.hold_steps >= 1, "divergence.hold_steps", self.hold_steps, "at least 1", "raise it")


_QUORUM_FRAC = 0.5
_PULL_WAIT_FRAC, _PULL_WAIT_S = 0.5, 0.01


@accepts_deprecated("window")
@dataclass(frozen=True, slots=True, kw_only=True)
class WindowConfig:
    """When a server closes an aggregation window."""

    deadline: str = setting(
        "none",
        "none: apply the pushes that have arrived; mad: wait for the median + k MAD of past arrival offsets;"
        " fixed: wait for window.fixed_s. Setting quorum_frac, mad_k or min_history makes mad the default",
    )
    quorum_frac: float = setting(_QUORUM_FRAC, "fraction of live groups required at the deadline, above 0 to 1")
    fixed_s: float = setting(0.1, "seconds from the first push to the fixed deadline, above 0")
    mad_k: float = setting(3.0, "factor k of the mad deadline, 0 or more")
    min_history: int = setting(8, "number of arrival offsets required before the mad deadline is used, at least 1")

    def __post_init__(self) -> None:
        require(0 < self.quorum_frac <= 1, "window.quorum_frac", self.quorum_frac, "above 0 to 1", "try 0.5")
        kinds = ("none", "mad", "fixed")
        require(self.deadline in kinds, "window.deadline", self.deadline, " or ".join(kinds), "choose one")
        meant = self.deadline != "none" or self.quorum_frac == _QUORUM_FRAC
        require(meant, "window.quorum_frac", self.quorum_frac, "a deadline to go with it", "set window.deadline=mad")
        require(self.fixed_s > 0, "window.fixed_s", self.fixed_s, "above 0", "try 0.1")
        require(self.mad_k >= 0, "window.mad_k", self.mad_k, "0 or more", "try 3")
        require(self.min_history >= 1, "window.min_history", self.min_history, "at least 1", "raise it")


@dataclass(frozen=True, slots=True, kw_only=True)
class MergeConfig:
    """How the changes from the groups' local steps are merged."""

    max_delay_frac: float = setting(
        1.0,
        "fraction of its period that a group keeps stepping while it waits for the response to a change, 0 to 1;"
        " 0: it waits at once, for all groups",
    )
    outer_lr: float = setting(1.0, "factor of the groups' mean change in the servers' update, above 0")
    outer_momentum: float = setting(0.0, "Nesterov momentum of that update, 0 to below 1; DiLoCo has 0.9 and rate 0.7")

    def __post_init__(self) -> None:
        require(0 <= self.max_delay_frac <= 1, "merge.max_delay_frac", self.max_delay_frac, "0 to 1", "try 0.5")
        require(self.outer_lr > 0, "merge.outer_lr", self.outer_lr, "above 0", "try 1")
        require(0 <= self.outer_momentum < 1, "merge.outer_momentum", self.outer_momentum, "0 to below 1", "try 0.9")


@dataclass(frozen=True, slots=True, kw_only=True)
class StalenessConfig:
    """Weighting of stale gradients, and bounds on staleness."""

    decay: str = setting(
        "inverse",
        "weight of a gradient that is t versions staler than usual; "
        + ", ".join(f"{name}: {rule.formula}" for name, rule in DECAY_RULES.items()),
    )
    rate: float = setting(0.2, "rate in the formula of staleness.decay, above 0")
    cap: int = setting(0, "maximum staleness of a push, in versions; 0: no cap")
    over_cap: str = setting("drop", "drop: reject a push over the cap; clamp: weight it as if it were at the cap")
    patience: float = setting(
        _PULL_WAIT_FRAC,
        "fraction of a step that a worker waits for its pull response (async, hybrid), 0 or more; also limited by"
        " staleness.pull_wait_s",
    )
    patience_s: float = setting(
        _PULL_WAIT_S,
        "limits the pull wait to this many seconds or 5 % of a step, whichever is longer; 0: no limit, as when only"
        f" staleness.pull_wait_frac is set. With a fraction other than {_PULL_WAIT_FRAC}, {_PULL_WAIT_S} also means no"
        " limit",
    )
    lookahead: bool = setting(
        True, "with several groups and momentum, extrapolate pull responses by the usual gradient staleness"
    )
    bound: int = setting(2, "steps that a worker may run ahead of the servers (async, hybrid), 0 or more")
    ssp: int = setting(0, "steps that a group may run ahead of the slowest group (async, hybrid); 0: no bound")

    def __post_init__(self) -> None:
        require(self.decay in DECAY_RULES, "staleness.decay", self.decay, " or ".join(DECAY_RULES), "choose one")
        require(self.rate > 0, "staleness.rate", self.rate, "above 0", "try 0.2")
        require(self.cap >= 0, "staleness.cap", self.cap, "0 or more", "raise it")
        require(self.over_cap in ("drop", "clamp"), "staleness.over_cap", self.over_cap, "drop or clamp", "choose one")
        require(self.patience >= 0, "staleness.pull_wait_frac", self.patience, "0 or more", "try 0.5")
        require(self.patience_s >= 0, "staleness.pull_wait_s", self.patience_s, "0 or more", "try 0.01")
        require(self.bound >= 0, "staleness.bound", self.bound, "0 or more", "raise it")
        require(self.ssp >= 0, "staleness.ssp", self.ssp, "0 or more", "raise it")

    @property
    def wait_bound_s(self) -> float:
        """The effective ``staleness.pull_wait_s``: its default value limits only the default fraction.

        This compares values, because a config does not record which of its fields were set explicitly.
        """
        return 0.0 if self.patience != _PULL_WAIT_FRAC and self.patience_s == _PULL_WAIT_S else self.patience_s
