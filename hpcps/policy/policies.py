"""The policies of a job, built once from its settings and passed to the state machines that apply them."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config import RunConfig
from hpcps.policy.capacity import FitCapacity
from hpcps.policy.change_point import DetectChange
from hpcps.policy.divergence import DivergencePolicy
from hpcps.policy.group_count import ChooseGroups, ChooseLocalGroups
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
    """The policies for workers, groups, windows and shards.

    Args:
        fit: estimates a worker's speed from its timed steps.
        detect: detects speed changes.
        learn: learns the cost of samples.
        partition: chooses local batch sizes.
        group: forms the initial groups.
        regroup: changes groups during the run.
        group_count: compares speed-based groups with other candidates.
        local_groups: chooses the groups and the period of local steps.
        divergence: chooses the sync level for the divergence monitor.
        window: decides when a server applies an update.
        staleness: weights stale pushes.
        rebalance: migrates shards between servers.
    """

    fit: FitCapacity
    detect: DetectChange
    learn: LearnCost
    partition: Partition
    group: GroupWorkers
    regroup: Regroup
    group_count: ChooseGroups
    local_groups: ChooseLocalGroups
    divergence: DivergencePolicy
    window: WindowPolicy
    staleness: StalenessPolicy
    rebalance: Rebalance

    @classmethod
    def of(cls, config: RunConfig) -> Policies:
        """Build the policies from the settings of a run."""
        return cls(
            fit=FitCapacity(config.capacity),
            detect=DetectChange(config.capacity),
            learn=LearnCost(config.capacity),
            partition=Partition(config.partition),
            group=GroupWorkers(config.sync_mode, config.sync_group_size),
            regroup=Regroup(config.grouping, config.sync_group_size),
            group_count=ChooseGroups(config.staleness, config.sync_group_size),
            local_groups=ChooseLocalGroups(
                1 if config.sync_mode == "async" else config.sync_group_size, config.fixed_period
            ),
            divergence=DivergencePolicy(config.divergence),
            window=WindowPolicy(config.window, max_delay_frac=config.merge.max_delay_frac),
            staleness=StalenessPolicy(config.staleness),
            rebalance=Rebalance(config.routing),
        )
