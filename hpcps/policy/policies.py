"""The policies of a job: made from its settings once, and handed to the protocol objects that act on them."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config import RunConfig
from hpcps.policy.capacity import FitCapacity
from hpcps.policy.change_point import DetectChange
from hpcps.policy.divergence import DivergencePolicy
from hpcps.policy.group_count import ChooseGroups
from hpcps.policy.grouping import GroupWorkers
from hpcps.policy.learn_cost import LearnCost
from hpcps.policy.partition import Partition
from hpcps.policy.rebalance import Rebalance
from hpcps.policy.regroup import Regroup
from hpcps.policy.staleness import StalenessPolicy
from hpcps.policy.window import WindowPolicy

__all__ = ["Policies"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Policies:
    """What decides about workers, groups, windows and shards.

    Args:
        fit: a worker's speed, from its timed steps.
        detect: whether it has changed.
        learn: what samples cost.
        partition: each worker's samples.
        group: the first groups.
        regroup: later ones.
        group_count: whether other groups than those of like speed pay.
        guard: how much asynchrony training bears.
        window: when a server updates.
        staleness: what a late push counts.
        rebalance: which server holds a shard.
    """

    fit: FitCapacity
    detect: DetectChange
    learn: LearnCost
    partition: Partition
    group: GroupWorkers
    regroup: Regroup
    group_count: ChooseGroups
    guard: DivergencePolicy
    window: WindowPolicy
    staleness: StalenessPolicy
    rebalance: Rebalance

    @classmethod
    def of(cls, config: RunConfig) -> Policies:
        """Those that the settings of a run ask for."""
        return cls(
            fit=FitCapacity(config.capacity),
            detect=DetectChange(config.capacity),
            learn=LearnCost(config.capacity),
            partition=Partition(config.partition),
            group=GroupWorkers(config.sync_mode, config.sync_group_size),
            regroup=Regroup(config.grouping, config.sync_group_size),
            group_count=ChooseGroups(config.staleness, config.sync_group_size),
            guard=DivergencePolicy(config.guard),
            window=WindowPolicy(config.window),
            staleness=StalenessPolicy(config.staleness),
            rebalance=Rebalance(config.routing),
        )
