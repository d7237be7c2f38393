"""Settings of the policies."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.fields import require, setting

__all__ = [
    "CapacityConfig",
    "GroupingConfig",
    "GuardConfig",
    "PartitionConfig",
    "RoutingConfig",
    "StalenessConfig",
    "WindowConfig",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class CapacityConfig:
    """How the speed of each worker is measured."""

    warmup_steps: int = setting(20, "timed steps before the first fit, at least 20")
    drop_steps: int = setting(2, "first steps that are not timed at all, at least 1")
    interval_steps: int = setting(100, "steps between two regular refits, at least 1")
    dead_band_frac: float = setting(0.05, "smaller changes of shares are not made, 0 to 1")
    change_frac: float = setting(
        0.15, "step time off by more than this is told as a change; smaller ones are followed in silence"
    )
    history_steps: int = setting(64, "timed steps kept for each worker, at least 20; warmup_steps if that is more")
    prior: tuple[float, ...] = setting(
        (), "relative speeds by worker, in rank order, as a flag also a profile.json; empty: unknown"
    )
    follow: bool = setting(True, "shares follow speeds while it runs; off: they stay as the warm-up found them")
    probe: bool = setting(False, "the script ends after the warm-up and saves nothing; hpcps probe sets it")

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
        """Those that the first fit needs."""
        return self.drop_steps + self.warmup_steps


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionConfig:
    """Bounds on a worker's share of a batch."""

    min_share: int = setting(
        1, "samples that every worker gets at least; from 2 on, a tail too small for it joins the batch before"
    )
    max_share: int = setting(0, "samples that a worker gets at most; 0: no cap")
    caps: tuple[int, ...] = setting(
        (), "samples that each worker's memory holds, in rank order, 0: no cap of its own; empty: no caps"
    )

    def __post_init__(self) -> None:
        require(self.min_share >= 0, "partition.min_share", self.min_share, "0 or more", "raise it")
        require(
            self.max_share == 0 or self.max_share >= max(1, self.min_share),
            "partition.max_share",
            self.max_share,
            f"0 or at least partition.min_share = {self.min_share}",
            "raise it",
        )
        require(all(cap >= 0 for cap in self.caps), "partition.caps", self.caps, "0 or more each", "write 64:64:0:0")


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupingConfig:
    """When workers change groups in hybrid mode."""

    regroup: bool = setting(True, "groups follow the speeds while it runs; off: they stay as first found")
    hold_steps: int = setting(50, "steps of every worker between two changes of groups, at least 1")
    margin_frac: float = setting(0.1, "a worker leaves its class only when it is this much outside of it, 0 to 1")

    def __post_init__(self) -> None:
        require(self.hold_steps >= 1, "grouping.hold_steps", self.hold_steps, "at least 1", "raise it")
        require(0 <= self.margin_frac < 1, "grouping.margin_frac", self.margin_frac, "0 to below 1", "try 0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingConfig:
    """Which server holds which shard, and when shards move."""

    move: bool = setting(True, "shards leave a server that holds the others up; off: they stay where they are")
    interval_steps: int = setting(50, "steps between two looks at the servers' load, at least 1")
    min_gain_frac: float = setting(0.05, "a move must shorten the servers' part of a step by this much, 0 to 1")
    horizon_steps: int = setting(500, "steps over which a move must earn what it costs, at least 1")
    hold_intervals: int = setting(3, "looks during which a shard that moved stays where it is, 0 or more")
    servers: tuple[int, ...] = setting(
        (), "numbers of the servers that hold shards until job.use_servers says otherwise; empty: all"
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
    """When a run with several groups slides towards sync, and back."""

    enabled: bool = setting(True, "slide towards sync while loss or gradients drift apart, in hybrid and async mode")
    loss_name: str = setting("loss", "name under which the script logs its loss with job.log")
    loss_rise_frac: float = setting(0.1, "smoothed loss above its best by this much is a drift, above 0")
    min_agreement: float = setting(
        -0.2, "mean cosine of the groups' gradients below this is a drift, -1 to 1; -1: never"
    )
    hold_steps: int = setting(50, "steps at a level before the next change, at least 1")

    def __post_init__(self) -> None:
        require(bool(self.loss_name), "guard.loss_name", self.loss_name, "a name", "write loss")
        require(self.loss_rise_frac > 0, "guard.loss_rise_frac", self.loss_rise_frac, "above 0", "try 0.1")
        require(-1 <= self.min_agreement <= 1, "guard.min_agreement", self.min_agreement, "-1 to 1", "try -0.2")
        require(self.hold_steps >= 1, "guard.hold_steps", self.hold_steps, "at least 1", "raise it")


_QUORUM_FRAC = 0.5
_PATIENCE, _PATIENCE_S = 0.5, 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class WindowConfig:
    """When a server closes an aggregation window."""

    deadline: str = setting(
        "none", "none: a window takes what has come; mad: median + k MAD of arrival offsets; fixed: window.fixed_s"
    )
    quorum_frac: float = setting(_QUORUM_FRAC, "fraction of live groups needed at a deadline, above 0 to 1")
    fixed_s: float = setting(0.1, "seconds from the first push to a fixed deadline, above 0")
    mad_k: float = setting(3.0, "k of the mad deadline, 0 or more")
    min_history: int = setting(8, "arrival offsets needed before a mad deadline is used, at least 1")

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
class StalenessConfig:
    """How much a late gradient counts, and how late it may be."""

    decay: str = setting("inverse", "none, inverse: 1/(1+t), exponential: exp(-rate t), t versions later than usual")
    rate: float = setting(0.2, "rate of the exponential decay, above 0")
    cap: int = setting(0, "largest staleness in versions that still counts; 0: no cap")
    over_cap: str = setting("drop", "drop: refuse a push over the cap; clamp: count it as the cap")
    patience: float = setting(
        _PATIENCE, "part of a step that a worker waits for the answer to it (async, hybrid), 0 or more"
    )
    patience_s: float = setting(
        _PATIENCE_S,
        "that wait is also at most so many seconds or 5 % of a step, whichever is longer; 0: no such bound, as when"
        " only patience is set",
    )
    lookahead: bool = setting(
        True, "with several groups and momentum, replies are extrapolated by the usual staleness of a gradient"
    )
    bound: int = setting(2, "own steps that a worker may be ahead of the servers (async, hybrid), 0 or more")
    ssp: int = setting(0, "steps that a group may be ahead of the slowest one (async, hybrid); 0: no bound")

    def __post_init__(self) -> None:
        kinds = ("none", "inverse", "exponential")
        require(self.decay in kinds, "staleness.decay", self.decay, " or ".join(kinds), "choose one")
        require(self.rate > 0, "staleness.rate", self.rate, "above 0", "try 0.2")
        require(self.cap >= 0, "staleness.cap", self.cap, "0 or more", "raise it")
        require(self.over_cap in ("drop", "clamp"), "staleness.over_cap", self.over_cap, "drop or clamp", "choose one")
        require(self.patience >= 0, "staleness.patience", self.patience, "0 or more", "try 0.5")
        require(self.patience_s >= 0, "staleness.patience_s", self.patience_s, "0 or more", "try 0.01")
        require(self.bound >= 0, "staleness.bound", self.bound, "0 or more", "raise it")
        require(self.ssp >= 0, "staleness.ssp", self.ssp, "0 or more", "raise it")

    @property
    def wait_bound_s(self) -> float:
        """``patience_s`` as it counts: a ``patience`` of the user's own is not cut short by a default."""
        return 0.0 if self.patience != _PATIENCE and self.patience_s == _PATIENCE_S else self.patience_s
