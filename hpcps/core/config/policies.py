"""Settings of the policies."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Literal

from msgspec import Meta

from hpcps.core.config.deprecated import accepts_deprecated
from hpcps.core.config.fields import Count, Fraction, Natural, NonNegative, Positive, require, setting, validated
from hpcps.core.decay import DECAY_RULES
from hpcps.core.purpose import Purpose, purpose_of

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


@validated("capacity")
@dataclass(frozen=True, slots=True, kw_only=True)
class CapacityConfig:
    """Measurement of worker speeds."""

    warmup_steps: Annotated[int, Meta(ge=20)] = setting(
        20, "number of timed steps before the first fit of the speed model"
    )
    drop_steps: Count = setting(2, "number of initial steps that the speed model ignores")
    interval_steps: Count = setting(100, "steps between periodic refits of the speed estimate")
    dead_band_frac: Fraction = setting(
        0.05, "local batch sizes change only if that saves this fraction of the step time; less right after the warm-up"
    )
    change_frac: Positive = setting(
        0.15, "relative change in step time that is reported; smaller changes are tracked silently"
    )
    history_steps: Annotated[int, Meta(ge=20)] = setting(
        64, "timed steps kept per worker; warmup_steps is used if it is larger"
    )
    prior: tuple[Positive, ...] = setting(
        (),
        "initial relative worker speeds, in rank order; the flag also accepts a profile.json; empty: unknown",
        example="3:2:1:1",
    )
    rebalance: bool = setting(
        True, "adapt local batch sizes to speed changes; off: keep the sizes from the warm-up, unless a group lags"
    )
    probe: bool = setting(False, "stop the script after the warm-up and save nothing; set by hpcps probe")
    compare_batches: int = setting(
        0, "with capacity.probe, save the first gradients and stop after this many batches; set by hpcps compare"
    )
    compare_even: bool = setting(False, "record gradients with equal batch sizes; set by hpcps compare")

    @property
    def purpose(self) -> Purpose:
        """What ``hpcps probe`` or ``hpcps compare`` asks of the job."""
        return purpose_of(probe=self.probe, compare_batches=self.compare_batches, compare_even=self.compare_even)

    @property
    def settle_steps(self) -> int:
        """Number of steps before the first fit."""
        return self.drop_steps + self.warmup_steps


@validated("partition")
@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionConfig:
    """Bounds on a worker's local batch size."""

    min_batch_size: Natural = setting(
        1, "minimum local batch size; if 2 or more, a final batch that is too small is merged into the previous one"
    )
    max_batch_size: int = setting(0, "maximum local batch size; 0: no limit")
    caps: tuple[Natural, ...] = setting(
        (),
        "maximum local batch size of each worker in rank order, 0: no limit for that worker; empty: no limits",
        example="64:64:0:0",
    )
    multiple: Natural = setting(
        0,
        "local batch sizes are multiples of this; 0: automatic, with few distinct sizes if each new size needs"
        " compilation or autotuning; 1: any size",
        example="8",
    )
    micro_batches: bool = setting(
        True, "give faster workers more micro-batches if a DDP script accumulates; off: only change batch sizes"
    )

    def __post_init__(self) -> None:
        require(
            self.max_batch_size == 0 or self.max_batch_size >= max(1, self.min_batch_size),
            "partition.max_batch_size",
            self.max_batch_size,
            f"0 or at least partition.min_batch_size = {self.min_batch_size}",
            "raise it",
        )


@validated("grouping")
@dataclass(frozen=True, slots=True, kw_only=True)
class GroupingConfig:
    """Regrouping of workers in hybrid mode."""

    regroup: bool = setting(True, "regroup workers when their speeds change; off: keep the first groups")
    hold_steps: Count = setting(50, "minimum number of steps per worker between two regroupings")
    margin_frac: Fraction = setting(0.1, "hysteresis before a worker leaves its speed class, as a fraction")


@accepts_deprecated("routing")
@validated("routing")
@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingConfig:
    """Placement of shards on servers, and shard migration."""

    migrate: bool = setting(True, "migrate shards away from a server that is a bottleneck; off: shards never move")
    interval_steps: Count = setting(50, "steps between samples of the server load")
    min_gain_frac: Fraction = setting(0.05, "fraction of the server time that a migration must save")
    horizon_steps: Count = setting(500, "steps within which a migration must recover its cost")
    hold_intervals: Natural = setting(3, "load samples before a migrated shard may move again")
    servers: tuple[int, ...] = setting(
        (), "indices of the servers that hold shards, until job.use_servers changes them; empty: all"
    )

    def __post_init__(self) -> None:
        distinct = len(set(self.servers)) == len(self.servers) and all(server >= 0 for server in self.servers)
        require(distinct, "routing.servers", self.servers, "distinct numbers of 0 or more", "write 0:1")


@validated("divergence")
@dataclass(frozen=True, slots=True, kw_only=True)
class GuardConfig:
    """The divergence monitor, which moves a run with several groups towards sync mode and back."""

    enabled: bool = setting(True, "synchronize groups more tightly while loss or gradients diverge (async, hybrid)")
    loss_name: str = setting("loss", "name under which the script logs its loss with job.log")
    loss_rise_frac: Positive = setting(
        0.1, "relative rise of the smoothed loss over its minimum that counts as divergence"
    )
    min_agreement: Annotated[float, Meta(ge=-1, le=1)] = setting(
        -0.2, "mean cosine similarity of the groups' gradients below which they count as diverged; -1: never"
    )
    hold_steps: Count = setting(50, "minimum number of steps between changes of the sync level")

    def __post_init__(self) -> None:
        require(bool(self.loss_name), "divergence.loss_name", self.loss_name, "a name", "write loss")


_QUORUM_FRAC = 0.5
_PULL_WAIT_FRAC = 0.5
_PULL_WAIT_S = 0.01
_WINDOW_WAIT_FRAC = 1.5
"""The ``mad`` deadline is at most a step; the rest is for the push and the response."""


@accepts_deprecated("window")
@validated("window")
@dataclass(frozen=True, slots=True, kw_only=True)
class WindowConfig:
    """When a server closes an aggregation window."""

    deadline: Literal["none", "mad", "fixed"] = setting(
        "none",
        "how long a server waits for more pushes before an update; none: no wait; mad: the median + k median absolute"
        " deviations of past arrival delays; fixed: window.fixed_s. Setting quorum_frac, mad_k or min_history makes"
        " mad the default",
    )
    quorum_frac: Annotated[float, Meta(gt=0, le=1)] = setting(
        _QUORUM_FRAC, "fraction of the live groups whose pushes an update needs, even after the deadline"
    )
    fixed_s: Positive = setting(0.1, "seconds from the first push to the fixed deadline")
    mad_k: NonNegative = setting(3.0, "factor k of the mad deadline")
    min_history: Count = setting(8, "number of arrival delays required before the mad deadline is used")

    def __post_init__(self) -> None:
        meant = self.deadline != "none" or self.quorum_frac == _QUORUM_FRAC
        require(meant, "window.quorum_frac", self.quorum_frac, "a deadline to go with it", "set window.deadline=mad")


@validated("merge")
@dataclass(frozen=True, slots=True, kw_only=True)
class MergeConfig:
    """How the changes from the groups' local steps are merged."""

    max_delay_frac: Annotated[float, Meta(ge=0, le=1)] = setting(
        1.0,
        "how long a group keeps training while a merge is under way, as a fraction of local_steps; 0: it stops until"
        " all groups have merged",
    )
    outer_lr: Positive = setting(1.0, "learning rate of a merge: it scales the groups' mean parameter change")
    outer_momentum: Fraction = setting(
        0.0, "Nesterov momentum of a merge; DiLoCo uses 0.9, with outer_lr 0.7", example="0.9"
    )


@validated("staleness")
@dataclass(frozen=True, slots=True, kw_only=True)
class StalenessConfig:
    """Weighting of stale gradients, and bounds on staleness."""

    decay: str = setting(
        "inverse",
        "weight of a gradient that is t versions staler than usual; "
        + ", ".join(f"{name}: {rule.formula}" for name, rule in DECAY_RULES.items()),
    )
    rate: Positive = setting(0.2, "rate in the formula of staleness.decay")
    cap: Natural = setting(0, "maximum staleness of a push, in versions; 0: no cap")
    over_cap: Literal["drop", "clamp"] = setting(
        "drop", "drop: reject a push over the cap; clamp: weight it as if it were at the cap"
    )
    pull_wait_frac: NonNegative = setting(
        _PULL_WAIT_FRAC,
        "fraction of a step that a worker waits for its pull response (async, hybrid); also limited by"
        " staleness.pull_wait_s. With a window.deadline, the wait is 1.5 steps unless you change either setting",
    )
    pull_wait_s: NonNegative = setting(
        _PULL_WAIT_S,
        "limits the pull wait to this many seconds or 5 % of a step, whichever is longer; 0: no limit. The default"
        " value applies only while staleness.pull_wait_frac has its default too",
    )
    lookahead: bool = setting(
        True, "with several groups and momentum, extrapolate pull responses by the usual gradient staleness"
    )
    bound: Natural = setting(2, "steps that a worker may run ahead of the servers (async, hybrid)")
    ssp: Natural = setting(0, "steps that a group may run ahead of the slowest group (async, hybrid); 0: no bound")

    def __post_init__(self) -> None:
        require(self.decay in DECAY_RULES, "staleness.decay", self.decay, " or ".join(DECAY_RULES), "choose one")

    def for_window(self, window: WindowConfig) -> StalenessConfig:
        """Lengthen the default pull wait beyond a window's deadline, which would else make all gradients staler."""
        is_default = (self.pull_wait_frac, self.pull_wait_s) == (_PULL_WAIT_FRAC, _PULL_WAIT_S)
        return replace(self, pull_wait_frac=_WINDOW_WAIT_FRAC) if is_default and window.deadline != "none" else self

    @property
    def wait_bound_s(self) -> float:
        """The effective ``staleness.pull_wait_s``: its default value limits only the default fraction.

        This compares values, because a config does not record which of its fields were set explicitly.
        """
        return 0.0 if self.pull_wait_frac != _PULL_WAIT_FRAC and self.pull_wait_s == _PULL_WAIT_S else self.pull_wait_s
