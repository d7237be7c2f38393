"""Forms the initial sync groups: one group, one group per worker, or groups of similar speed."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hpcps.core.layout import Grouping
from hpcps.policy.cost_model import CostModel, Ranks, WorkerFacts
from hpcps.policy.speed_classes import (
    Members,
    cut_by_size,
    cut_by_speed,
    grouping_of,
    how_found,
    in_order,
    join_singletons,
    ranks_of,
)

__all__ = ["GroupWorkers", "GroupingDecision", "Proposal"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Proposal:
    """Candidate groups, which are adopted if they are still the best choice some steps later."""

    groups: Ranks
    since_step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupingDecision:
    """A grouping and the reason for it.

    Args:
        grouping: the groups.
        reason: how they were formed; empty if `Regroup` keeps them.
        classes: workers of similar speed, fastest class first; a group contains one or more classes.
        changed: the grouping differs from the previous one.
        samples_per_s: predicted throughput of these groups; 0: unknown.
        before_samples_per_s: predicted throughput of the previous groups.
        proposal: candidate groups, to be passed to the next call.
        ask_step: step at which to call the policy again; None: when speeds change.
    """

    grouping: Grouping
    reason: str = ""
    classes: Ranks = ()
    changed: bool = True
    samples_per_s: float = 0.0
    before_samples_per_s: float = 0.0
    proposal: Proposal | None = None
    ask_step: int | None = None


class GroupWorkers:
    """Partition workers into sync groups, ignoring any previous grouping.

    - sync: one group. async: one group per worker.
    - hybrid with a size: workers are sorted by speed and split into groups of that size. A single leftover worker
      joins the previous group, unless the size is 1.
    - hybrid with size 0: workers are sorted by speed, and a worker starts a new class when the median of the current
      class exceeds 1.25 times its speed. Each class is a group, except for singletons. These are merged, nearest first
      (by log speed, to the group's median), unless keeping them apart is predicted to raise total throughput by more
      than 5 %. With unconstrained batch sizes a straggler just gets a small batch, so separating it gains nothing.

    Args:
        sync_mode: sync, async or hybrid.
        group_size: workers per group in hybrid mode; 0: derived from the speeds.
    """

    def __init__(self, sync_mode: str, group_size: int) -> None:
        self._sync_mode = sync_mode
        self._group_size = group_size

    def decide(
        self, speeds: Mapping[int, float], *, generation: int, workers: Mapping[int, WorkerFacts] | None = None
    ) -> GroupingDecision:
        """Form the groups. Group 0 is the fastest, and members are in rank order.

        Args:
            speeds: throughput by world rank, in any common unit.
            generation: number of the new grouping.
            workers: batch sizes and step times by world rank, for the prediction; None: unknown.
        """
        ordered = in_order(speeds)
        classes, runs, how = self._runs(ordered, workers or {})
        model = CostModel(workers or {})
        sizes = "+".join(str(len(run)) for run in runs)
        return GroupingDecision(
            grouping=grouping_of(runs, generation),
            reason=f"{self._sync_mode}: {how}; sizes {sizes}",
            classes=ranks_of(classes),
            samples_per_s=model.samples_per_s(ranks_of(runs)),
            before_samples_per_s=model.samples_per_s(ranks_of([ordered])),
        )

    def _runs(self, ordered: Members, workers: Mapping[int, WorkerFacts]) -> tuple[list[Members], list[Members], str]:
        """Return the speed classes, the groups and a description of the method."""
        if self._sync_mode == "sync":
            return [ordered], [ordered], "one group of all workers"
        if self._sync_mode == "async":
            runs = [[item] for item in ordered]
            return runs, runs, "one group per worker"
        if self._group_size > 0:
            runs = cut_by_size(ordered, self._group_size)
            return runs, runs, f"groups of {self._group_size} by speed"
        classes = cut_by_speed(ordered)
        groups = join_singletons(classes, workers)
        return classes, groups, how_found(groups)
