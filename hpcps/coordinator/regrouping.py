"""The groupings of a job one after the other: when a new one may begin.

A new grouping begins with a batch that nobody has yet, for all workers together: each steps through the batches before
it, then waits for the others. All come to that batch, because all have a part in each. Only a script that leaves a pass
early, or reads two loaders in turns, could pass it by: then the groups stay as they are.

Keeps the decisions and their memory; how groups are chosen is up to ``policy.regroup`` and ``policy.group_count``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from hpcps.coordinator.speeds import Report
from hpcps.coordinator.stalls import Stalls
from hpcps.core.config import RunConfig
from hpcps.core.events import GroupingEvent, GroupingFixedEvent, GroupingKeptEvent, RowsEvent
from hpcps.core.plan import Grouping
from hpcps.errors import DataError
from hpcps.policy.cost_model import ClusterFacts
from hpcps.policy.group_count import ChooseGroups
from hpcps.policy.grouping import GroupingDecision, GroupWorkers
from hpcps.policy.regroup import STAND_STEPS, Regroup, RegroupFacts
from hpcps.policy.speed_classes import WorkerFacts

__all__ = ["Regrouping"]

Facts = Mapping[int, WorkerFacts]
"""By world rank."""


class Regrouping:
    """Groupings of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        group: chooses the first groups.
        regroup: chooses later ones.
        count: decides whether other groups than those of like speed pay; None: they never do.
        report: told of every new grouping (``grouping``), when the same groups begin anew for rows of embedding tables
            (``rows``), and when there will be no other (``grouping_fixed``).

    Attributes:
        cluster: what is known of links, servers and the model.
        stalls: of the workers.
    """

    def __init__(
        self,
        config: RunConfig,
        workers: Sequence[int],
        *,
        group: GroupWorkers,
        regroup: Regroup,
        report: Report,
        count: ChooseGroups | None = None,
    ) -> None:
        self.cluster = ClusterFacts(is_on_workers=False)
        self.stalls = Stalls(workers)
        self._count = count
        self._by_speed: GroupingDecision | None = None
        """The groups of like speed, while others are in force."""
        self._has_told = False
        self._next_look = 0
        """Steps of this grouping at which the cost model is asked again."""
        self._config = config
        self._report = report
        self._groups = group
        self._together = GroupWorkers("sync", 0)
        self._policy = regroup
        self._decision = self._together.decide(dict.fromkeys(workers, 1.0), generation=0)
        self._found = config.sync_mode == "sync"
        self._want_together = self._are_together = False
        self._why_anew = ""
        """Why the groups shall begin anew although they stay as they are; empty: they need not."""
        self._speeds_changed = self._fixed = False
        self._inside: dict[int, tuple[int, int]] = {}
        """By worker in the middle of a pass: loader and epoch."""
        self._given = dict.fromkeys(workers, 0)
        """Batches that each worker got of the newest grouping."""
        self._told = dict.fromkeys(workers, 0)
        """Generation that each worker knows."""
        self._batches_per_step = 1

    @property
    def batches_per_step(self) -> int:
        """Most batches that a script made one step of."""
        return self._batches_per_step

    @property
    def grouping(self) -> Grouping:
        """The newest grouping; some workers may still have to finish batches of the one before."""
        return self._decision.grouping

    # --- what happens -------------------------------------------------------------------------------

    def begin(self, facts: Callable[[], Facts], *, known: bool) -> None:
        """A first loader to train on is there: where groups need no measuring, they come before the first batch.

        Args:
            facts: of each worker.
            known: speeds are known, or do not matter.
        """
        if not self._found and not any(self._given.values()) and (known or self._config.sync_mode == "async"):
            # what is predicted from speeds that nobody measured is no rate
            self._take(dataclasses.replace(self._first(facts()), samples_per_s=0.0, before_samples_per_s=0.0))

    def enter(self, rank: int, loader: int, epoch: int, *, batches_per_step: int = 1) -> None:
        """A worker asks for a batch.

        Args:
            rank: the worker.
            loader: of the batch.
            epoch: of the batch.
            batches_per_step: most batches that its script made one step of.

        Raises:
            DataError: it reads two loaders at once while groups are still to be found.
        """
        self._batches_per_step = max(self._batches_per_step, batches_per_step)
        if self._inside.setdefault(rank, (loader, epoch)) != (loader, epoch) and not self._fixed:
            if not self._found:
                raise DataError(
                    f"cannot train on two loaders at once at rank {rank}: speeds are still being measured to form"
                    " groups; run one to its end before the other, or give capacity.prior",
                    rank=rank,
                )
            self._fixed = True
            if self._config.sync_mode == "hybrid":
                reason = "the script reads two loaders at once"
                self._report(GroupingFixedEvent(generation=self.grouping.generation, reason=reason))

    def give(self, rank: int, generation: int) -> bool:
        """A worker gets a batch; True if it has to be told the groups."""
        self._given[rank] += generation == self.grouping.generation
        return self.tell(rank, generation)

    def tell(self, rank: int, generation: int) -> bool:
        """A worker is told of a grouping; True if it does not know the groups yet."""
        known, self._told[rank] = self._told[rank], generation
        return known != generation

    def forget(self, rank: int) -> None:
        """A worker may not have heard what it was told."""
        self._told[rank] = -1

    def is_beside(self, rank: int, loader: int, epoch: int) -> bool:
        """True if a worker is in the middle of another pass, and so perhaps only looks into this one."""
        return self._inside.get(rank, (loader, epoch)) != (loader, epoch)

    def leave(self, rank: int, loader: int, epoch: int) -> None:
        """A worker's pass is over."""
        if self._inside.get(rank) == (loader, epoch):
            del self._inside[rank]

    def on_speeds(self) -> None:
        """Some worker's speed is another now."""
        self._speeds_changed = True

    def want_together(self, together: bool) -> None:
        """All workers shall be one group from the next safe point on, or again as the mode says."""
        self._want_together = together

    def renew(self, reason: str) -> None:
        """Let the groups begin anew at the next safe point: something is to change that all use."""
        self._why_anew = reason

    # --- a new grouping -----------------------------------------------------------------------------

    def consider(self, facts: Callable[[], Facts], *, measured: bool, index: int) -> bool:
        """Begin a new grouping with the batch that is about to be made, if it is time; True if one began.

        Args:
            facts: of each worker.
            measured: every worker's speed was measured.
            index: number of the batch in its pass.
        """
        num_steps, before = min(self._given.values()), self.grouping
        if self._fixed or num_steps == 0 or index % self._batches_per_step:
            return False
        if self._due(num_steps, measured):
            self._next_look = num_steps + STAND_STEPS
            self._take(self._decide(facts(), num_steps, measured=measured))
        if self._why_anew and self.grouping is before:
            self._begin_anew()
        self._why_anew = ""
        return self.grouping is not before

    def _due(self, num_steps: int, measured: bool) -> bool:
        if self._want_together != self._are_together:
            return True
        if self._are_together or self._config.sync_mode != "hybrid" or not measured:
            return False
        ask_step = self._decision.ask_step
        again = self._speeds_changed or (ask_step is not None and num_steps >= ask_step)
        if not again and num_steps >= self._next_look:
            self._next_look = num_steps + STAND_STEPS
            again = bool(self._by_speed or self.cluster.hosts or self.stalls.recent())
        return not self._found or (self._config.grouping.regroup and again)

    def _decide(self, facts: Facts, num_steps: int, *, measured: bool) -> GroupingDecision:
        if self._want_together and not self._are_together:
            self._by_speed = None
            speeds = {rank: worker.speed for rank, worker in facts.items()}
            decision = self._together.decide(speeds, generation=self.grouping.generation + 1, workers=facts)
            rate = self._decision.samples_per_s
            return dataclasses.replace(decision, reason="guard: one group of all workers", before_samples_per_s=rate)
        is_first = self._are_together or not self._found
        if is_first:
            by_speed = self._first(facts)
        else:
            present = self._by_speed or self._decision
            by_speed = self._policy.decide(RegroupFacts(present=present, workers=facts, num_steps=num_steps))
        if self._count is None or not measured or self._config.sync_mode != "hybrid":
            return by_speed
        if not is_first and self.grouping.generation and num_steps < self._config.grouping.hold_steps:
            return self._decision if self._by_speed else by_speed
        chosen = tuple(group.workers for group in self.grouping.groups) if self._by_speed else None
        cluster = dataclasses.replace(self.cluster, stalls_s=self.stalls.recent())
        decision = self._count.decide(by_speed, facts, cluster, present=chosen, is_first=is_first)
        self._by_speed = None if decision is by_speed else by_speed
        grouping = dataclasses.replace(decision.grouping, generation=self.grouping.generation + 1)
        return dataclasses.replace(decision, grouping=grouping)

    def _first(self, facts: Facts) -> GroupingDecision:
        """Groups as if there had been none."""
        speeds = {rank: worker.speed for rank, worker in facts.items()}
        self._found = True
        return self._groups.decide(speeds, generation=self.grouping.generation + 1, workers=facts)

    def _begin_anew(self) -> None:
        """The same groups, with all clocks at one step."""
        grouping = dataclasses.replace(self.grouping, generation=self.grouping.generation + 1)
        self._decision = dataclasses.replace(self._decision, grouping=grouping)
        self._given = dict.fromkeys(self._given, 0)
        self._report(RowsEvent(generation=grouping.generation, reason=self._why_anew))

    def _take(self, decision: GroupingDecision) -> None:
        self._are_together = self._want_together
        self._speeds_changed = False
        if {group.workers for group in decision.grouping.groups} == {group.workers for group in self.grouping.groups}:
            if self._by_speed is not None and not self._has_told:
                self._report(GroupingKeptEvent(generation=self.grouping.generation, reason=decision.reason))
            self._has_told = self._by_speed is not None
            self._decision = dataclasses.replace(decision, grouping=self.grouping)
            return
        self._has_told = self._by_speed is not None
        self._decision, self._next_look = decision, 0
        self._given = dict.fromkeys(self._given, 0)
        self._report(
            GroupingEvent(
                generation=decision.grouping.generation,
                groups=tuple(group.workers for group in decision.grouping.groups),
                before_samples_per_s=decision.before_samples_per_s,
                samples_per_s=decision.samples_per_s,
                reason=decision.reason,
            )
        )
