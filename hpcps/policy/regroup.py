"""Decides when the groups of a hybrid run change. The policy is stateless: the caller passes proposals back in."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from hpcps.core.config import GroupingConfig
from hpcps.policy.cost_model import CostModel, Ranks, WorkerFacts
from hpcps.policy.grouping import GroupingDecision, Proposal
from hpcps.policy.speed_classes import (
    ERRORS,
    SIMILAR_FACTOR,
    Members,
    by_speed,
    cut_by_size,
    grouping_of,
    how_found,
    in_order,
    join_singletons,
    median_speed,
    ranks_of,
)

__all__ = ["Regroup", "RegroupFacts"]

CONFIRM_STEPS = 10
"""Steps per worker for which a proposal must persist. A speed change is measured in stages, and a regrouping at the
first stage would have to be undone. It is also the interval at which a small job consults the cost model.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegroupFacts:
    """The inputs of a regrouping decision.

    Args:
        present: the current decision, with the proposal of the previous call.
        workers: speeds and step times by world rank.
        num_steps: steps that every worker has completed since the last change.
    """

    present: GroupingDecision
    workers: Mapping[int, WorkerFacts]
    num_steps: int


class Regroup:
    """Decide whether the groups of a hybrid run still match the workers' speeds.

    A worker leaves its class when its speed differs from the class median by more than a factor of 1.25 plus a margin.
    The margin is ``grouping.margin_frac`` plus three standard errors of the speed. The worker then joins a class within
    1.25, or starts a new one. Two classes merge when their medians are closer than 1.25 less the margin. This
    hysteresis keeps noise from moving a worker back and forth.

    Groups are built from classes as in `GroupWorkers`, so there are never more groups than classes. With a fixed size,
    groups remain consecutive runs by speed, and a speed within the margin of its group's median counts as that median.

    Nothing changes within ``grouping.hold_steps`` steps of the last change, or before a proposal has persisted for ten
    steps.

    Args:
        config: the margin and the hold time.
        group_size: workers per group; 0: derived from the speeds.
    """

    def __init__(self, config: GroupingConfig, group_size: int) -> None:
        self._config = config
        self._group_size = group_size

    def decide(self, facts: RegroupFacts) -> GroupingDecision:
        """Keep the groups, propose new ones, or adopt a proposal."""
        if facts.num_steps < self._config.hold_steps:
            return self._keep(facts, classes=facts.present.classes, ask_step=self._config.hold_steps)
        classes, notes = self._by_size(facts) if self._group_size else self._classes(facts)
        runs = classes
        if not self._group_size:
            runs = join_singletons(classes, facts.workers, present=facts.present.grouping, margin=self._margin)
        groups = ranks_of(runs)
        if set(groups) == set(facts.present.grouping.ranks):
            return self._keep(facts, classes=ranks_of(classes))
        known = facts.present.proposal
        proposal = known if known and known.groups == groups else Proposal(groups=groups, since_step=facts.num_steps)
        if facts.num_steps < proposal.since_step + CONFIRM_STEPS:
            return self._keep(
                facts, classes=facts.present.classes, proposal=proposal, ask_step=proposal.since_step + CONFIRM_STEPS
            )
        how = f"groups of {self._group_size} by speed" if self._group_size else how_found(runs)
        sizes = "+".join(str(len(run)) for run in runs)
        model = CostModel(facts.workers)
        return GroupingDecision(
            grouping=grouping_of(runs, facts.present.grouping.generation + 1),
            reason=f"hybrid: {'; '.join([*notes, how])}; sizes {sizes}",
            classes=ranks_of(classes),
            samples_per_s=model.samples_per_s(groups),
            before_samples_per_s=model.samples_per_s(facts.present.grouping.ranks),
        )

    def _keep(
        self, facts: RegroupFacts, *, classes: Ranks, proposal: Proposal | None = None, ask_step: int | None = None
    ) -> GroupingDecision:
        rate = CostModel(facts.workers).samples_per_s(facts.present.grouping.ranks)
        return GroupingDecision(
            grouping=facts.present.grouping,
            classes=classes,
            changed=False,
            samples_per_s=rate,
            before_samples_per_s=rate,
            proposal=proposal,
            ask_step=ask_step,
        )

    def _margin(self, workers: Iterable[WorkerFacts]) -> float:
        return self._config.margin_frac + ERRORS * max(worker.error_frac for worker in workers)

    def _classes(self, facts: RegroupFacts) -> tuple[list[Members], list[str]]:
        """Return the current speed classes, fastest first, and notes on what changed."""
        units: list[tuple[Members, bool]] = []
        notes: list[str] = []
        for ranks in facts.present.classes:
            speeds = {rank: facts.workers[rank].speed for rank in ranks}
            center = statistics.median_high(speeds.values())
            core: dict[int, float] = {}
            for rank, speed in speeds.items():
                max_ratio = SIMILAR_FACTOR * (1 + self._margin([facts.workers[rank]]))
                if max(speed / center, center / speed) > max_ratio:
                    units.append(([(speed, rank)], False))
                    notes.append(f"rank {rank} has {speed / center:.2f} times its class's speed, limit {max_ratio:.2f}")
                else:
                    core[rank] = speed
            units.append((in_order(core), True))
        units.sort(key=lambda unit: (-median_speed(unit[0]), unit[0][0][1]))
        classes, merged = self._join_similar(units, facts)
        return classes, notes + merged

    def _join_similar(
        self, units: Sequence[tuple[Members, bool]], facts: RegroupFacts
    ) -> tuple[list[Members], list[str]]:
        """Merge neighbors of similar speed. Two existing classes must be closer than a class and a single worker."""
        runs = [units[0]]
        notes: list[str] = []
        for unit, was_class in units[1:]:
            last, last_was_class = runs[-1]
            limit = SIMILAR_FACTOR
            if was_class and last_was_class:
                limit /= 1 + self._margin(facts.workers[rank] for _, rank in (*last, *unit))
            ratio = median_speed(last) / median_speed(unit)
            if ratio <= limit:
                if was_class and last_was_class:
                    notes.append(f"two classes are within a factor of {ratio:.2f}, limit {limit:.2f}")
                runs[-1] = (sorted([*last, *unit], key=by_speed), was_class or last_was_class)
            else:
                runs.append((unit, was_class))
        return [run for run, _ in runs], notes

    def _by_size(self, facts: RegroupFacts) -> tuple[list[Members], list[str]]:
        """Form groups of the fixed size.

        The margin is subtracted from each speed's distance to its group's median, and from the amount by which a
        group's median exceeds that of the previous group.
        """
        near: dict[int, float] = {}
        place: dict[int, int] = {}
        before = math.inf
        for group in facts.present.grouping.groups:
            members = {rank: facts.workers[rank] for rank in group.workers}
            center = statistics.median_high(worker.speed for worker in members.values())
            level = before if before < center <= before * (1 + self._margin(members.values())) else center
            for rank, worker in members.items():
                off = worker.speed / center
                slack = 1 + self._margin([worker])
                place[rank] = group.index
                near[rank] = level * (off / slack if off > slack else off * slack if off * slack < 1 else 1.0)
            before = level
        ordered = sorted(near, key=lambda rank: (-near[rank], place[rank], rank))
        runs = cut_by_size([(facts.workers[rank].speed, rank) for rank in ordered], self._group_size)
        return runs, []
