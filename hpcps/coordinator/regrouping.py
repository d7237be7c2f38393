"""Decides when a new grouping of the workers may start.

A new grouping starts for all workers at the same batch, one that is not assigned yet. Each worker finishes the earlier
batches and then waits for the others. All reach that batch, because all take part in every batch. Only a script that
leaves a pass early or alternates between two loaders could skip it; in that case the groups stay as they are.

This module holds the decisions and their state; ``policy.regroup`` and ``policy.group_count`` choose the groups.
Groups with local steps form as soon as the first steps are timed, because over a slow link every step of one
group is expensive. Across an uplink the first step is enough: it is slower than later ones, and slow steps favor one
group, so a split that wins by its time wins later too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from hpcps.coordinator.merge_waits import MergeWaits
from hpcps.coordinator.speeds import Report
from hpcps.coordinator.stalls import Stalls
from hpcps.core.config import RunConfig
from hpcps.core.events import GroupingEvent, GroupingFixedEvent, GroupingKeptEvent, RowsEvent
from hpcps.core.layout import Grouping
from hpcps.core.units import counted
from hpcps.errors import DataError
from hpcps.policy.cost_model import ClusterFacts, WorkerFacts
from hpcps.policy.group_count import ChooseGroups, ChooseLocalGroups
from hpcps.policy.grouping import GroupingDecision, GroupWorkers
from hpcps.policy.regroup import CONFIRM_STEPS, Regroup, RegroupFacts

__all__ = ["Regrouping"]

Facts = Mapping[int, WorkerFacts]
"""By world rank."""

_WORKERS_PER_CHECK_STEP, _MAX_CHECK_STEPS = 16, 64
"""The cost model reads all workers, so a large job consults it less often."""


class Regrouping:
    """The successive groupings of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        report: receives an event for every new grouping (``grouping``), when the same groups restart to migrate
            embedding rows (``rows``), and when the groups become final (``grouping_fixed``).

    Attributes:
        cluster: the known links, servers and model size.
        stalls: the workers' recent stalls.
        merge_waits: their waits for the responses to changes.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], *, report: Report) -> None:
        self._given_size = 1 if config.sync_mode == "async" else config.sync_group_size
        self._local_policy = ChooseLocalGroups(self._given_size, config.fixed_period)
        self._local = self._local_policy if config.wants_local_steps and not config.ddp else None
        """That policy while the workers support local steps; a DDP script says so once it has a model."""
        self._is_timed = False
        """The policy has seen step times."""
        self._is_measured = False
        """It has seen the measured ones. The first steps are slower, and may suggest too short a period."""
        self.cluster = ClusterFacts(is_on_workers=False)
        self.stalls = Stalls(workers)
        self.merge_waits = MergeWaits()
        self._count = ChooseGroups(config.staleness, config.sync_group_size)
        self._by_speed: GroupingDecision | None = None
        """The grouping by speed, while the cost model has chosen another one."""
        self._has_reported = False
        self._check_steps = max(CONFIRM_STEPS, min(_MAX_CHECK_STEPS, len(workers) // _WORKERS_PER_CHECK_STEP))
        self._next_check = 0
        """The step of this grouping at which the cost model is next consulted."""
        self._config = config
        self._report = report
        self._groups = GroupWorkers(config.sync_mode, config.sync_group_size)
        self._together = GroupWorkers("sync", 0)
        self._policy = Regroup(config.grouping, config.sync_group_size)
        self._decision = self._together.decide(dict.fromkeys(workers, 1.0), generation=0)
        self._is_formed = config.sync_mode == "sync" or config.ddp
        self._restart_reason = ""
        """The reason for starting a new generation of the same groups; empty: none is requested."""
        self._speeds_changed = self._fixed = False
        self._inside: dict[int, tuple[int, int]] = {}
        """The loader and epoch of each worker that is inside a pass."""
        self._given = dict.fromkeys(workers, 0)
        """Batches assigned to each worker under the newest grouping."""
        self._known_generation = dict.fromkeys(workers, 0)
        """The generation that each worker knows."""
        self.batches_per_step = 1
        """The largest number of batches that a script has accumulated into one step."""

    @property
    def grouping(self) -> Grouping:
        """The newest grouping; some workers may still be finishing batches of the previous one."""
        return self._decision.grouping

    @property
    def may_split_at_uplink(self) -> bool:
        """Whether the workers are one group across an uplink, and may make local steps instead."""
        is_whole = self._local is not None and len(self.grouping.groups) == 1
        return is_whole and any(host.rack for host in self.cluster.rates)

    # --- events -------------------------------------------------------------------------------------

    def begin(self, facts: Callable[[], Facts], *, known: bool) -> None:
        """Called when the first training loader opens: form groups before the first batch if they need no measurement.

        Args:
            facts: returns the facts of each worker.
            known: the speeds are known or irrelevant.
        """
        if self._is_formed or any(self._given.values()) or not (known or self._config.sync_mode == "async"):
            return
        if self._local is not None:
            untimed = {rank: WorkerFacts(speed=worker.speed) for rank, worker in facts().items()}
            if self._given_size:
                self._adopt(self._local_groups(untimed))
        else:
            # Unmeasured speeds predict no meaningful throughput.
            self._adopt(dataclasses.replace(self._initial_groups(facts()), samples_per_s=0.0, before_samples_per_s=0.0))

    def support_local_steps(self, is_supported: bool) -> None:
        """Record whether groups can step their own optimizers. If not, they push gradients, or a DDP script is one."""
        if (self._local is not None) != is_supported:
            self._local = self._local_policy if is_supported else None
            self._is_formed = (self._config.ddp and not is_supported) or len(self.grouping.groups) > 1
            self._is_timed = False
            self._is_measured = False
            self._by_speed = None
            if self.grouping.period and not self._config.ddp:  # the policy for gradients needs its speed classes
                self._decision = dataclasses.replace(self._decision, classes=self.grouping.ranks)

    def resume(self, groups: Sequence[Sequence[int]], period: int) -> None:
        """Continue with the groups of local steps that a checkpoint has, unless the settings ask for others."""
        fits = not self._given_size or self._given_size in map(len, groups)
        if self._local is not None and fits and not self._is_formed and not any(self._given.values()):
            period = self._config.fixed_period or period
            grouping = Grouping.of(groups, generation=self.grouping.generation + 1, period=period)
            self._is_formed = True
            self._is_timed = True
            self._is_measured = True
            self._adopt(
                GroupingDecision(grouping=grouping, reason=f"as in the checkpoint; {counted(period, 'local step')}")
            )

    def enter(self, rank: int, loader: int, epoch: int, *, batches_per_step: int = 1) -> None:
        """Record that a worker requests a batch.

        Args:
            rank: the worker.
            loader: the batch's loader.
            epoch: the batch's epoch.
            batches_per_step: the largest number of batches that its script has accumulated into one step.

        Raises:
            DataError: the worker reads two loaders at once before the groups are formed.
        """
        self.batches_per_step = max(self.batches_per_step, batches_per_step)
        if self._inside.setdefault(rank, (loader, epoch)) != (loader, epoch) and not self._fixed:
            if not self._is_formed and self._local is None:
                raise DataError(
                    f"cannot train on two loaders at once at rank {rank}: speeds are still being measured to form"
                    " groups; finish one loader before starting the other, or set capacity.prior",
                    rank=rank,
                )
            self._fixed = True
            if self._config.sync_mode == "hybrid":
                reason = "the script reads two loaders at once"
                self._report(GroupingFixedEvent(generation=self.grouping.generation, reason=reason))

    def assign(self, rank: int, generation: int, *, num_batches: int = 1) -> bool:
        """Record that a worker is assigned batches; True if the groups must be sent with them."""
        if generation == self._decision.grouping.generation:
            self._given[rank] += num_batches
        return self.announce(rank, generation)

    def announce(self, rank: int, generation: int) -> bool:
        """Record that a generation is announced to a worker; True if the worker does not know its groups yet."""
        known = self._known_generation[rank]
        self._known_generation[rank] = generation
        return known != generation

    def reannounce(self, rank: int) -> None:
        """Send the groups to a worker again, because it may have missed them."""
        self._known_generation[rank] = -1

    def is_in_other_pass(self, rank: int, loader: int, epoch: int) -> bool:
        """True if a worker is inside another pass, and so may only be peeking at this one."""
        return self._inside.get(rank, (loader, epoch)) != (loader, epoch)

    def leave(self, rank: int, loader: int, epoch: int) -> None:
        """Record that a worker's pass has ended."""
        if self._inside.get(rank) == (loader, epoch):
            del self._inside[rank]

    def on_speeds(self) -> None:
        """Record that a worker's speed has changed."""
        self._speeds_changed = True

    def request_restart(self, reason: str) -> None:
        """Request a new generation at the next safe point, to change something that all workers use."""
        self._restart_reason = reason

    # --- a new grouping -----------------------------------------------------------------------------

    def consider(
        self, facts: Callable[[], Facts], *, measured: bool, index: int, early: Callable[[], Facts | None] | None = None
    ) -> bool:
        """Start a new grouping with the next batch to be created, if one is due; True if one started.

        Args:
            facts: returns the facts of each worker.
            measured: every worker's speed has been measured.
            index: index of the batch in its pass.
            early: returns facts from the first few steps, once there are enough.
        """
        num_steps = min(self._given.values())
        before = self.grouping
        if self._fixed or num_steps == 0 or index % self.batches_per_step:
            return False
        if self._local is not None:
            self._consider_local(facts if measured else early, num_steps, measured=measured)
        elif self._due(num_steps, measured):
            self._next_check = num_steps + self._check_steps
            self._adopt(self._decide(facts(), num_steps))
        if self._restart_reason and self.grouping.generation == before.generation:
            self._restart()
        self._restart_reason = ""
        return self.grouping.generation != before.generation

    def _consider_local(self, facts: Callable[[], Facts | None] | None, num_steps: int, *, measured: bool) -> None:
        if not self._config.fixed_period and self.merge_waits.is_due(self.grouping, step=num_steps):
            self._lengthen_period(facts() if facts is not None else None, num_steps)
        is_split = len(self.grouping.groups) > 1
        is_held = self._is_timed and self.grouping.generation > 0 and num_steps < self._config.grouping.hold_steps
        # In a DDP script each group has state that hpcps cannot see, such as a scheduler that has skipped a step.
        may_change = self._config.grouping.regroup and not (self._config.ddp and is_split)
        is_final = self._is_formed and not may_change and (is_split or self._is_timed)
        keeps_members = is_held or is_final
        if (keeps_members and self._is_measured) or num_steps < self._next_check:
            return
        found = facts() if facts is not None else None
        if found is None and not self._config.heterogeneous:
            found = {rank: WorkerFacts(speed=1.0) for rank in self._given}
        if found is not None:
            self._next_check = num_steps + min(num_steps, self._check_steps)
            decision = self._local_groups(found)
            self._is_measured = measured
            if not keeps_members or set(decision.grouping.ranks) == set(self.grouping.ranks):
                self._is_timed = measured or len(decision.grouping.groups) > 1
                self._adopt(decision)

    def _lengthen_period(self, facts: Facts | None, num_steps: int) -> None:
        step_s = max((worker.step_s for worker in (facts or {}).values()), default=0.0)
        if step_s and self.merge_waits.judge(self.grouping, step=num_steps, step_s=step_s):
            period = self.merge_waits.least_period
            reason = f"{counted(period, 'local step')}, because the groups have waited for the servers' responses"
            self._adopt(GroupingDecision(grouping=dataclasses.replace(self.grouping, period=period), reason=reason))

    def _local_groups(self, facts: Facts) -> GroupingDecision:
        assert self._local is not None
        cluster = dataclasses.replace(self.cluster, stalls_s=self.stalls.recent(), is_on_workers=True)
        self._by_speed = self._initial_groups(facts)
        least_period = self.merge_waits.least_period
        return self._local.decide(self._by_speed, facts, cluster, present=self.grouping, least_period=least_period)

    def _due(self, num_steps: int, measured: bool) -> bool:
        if self._config.ddp:
            return len(self.grouping.groups) > 1
        if self._config.sync_mode != "hybrid" or not measured:
            return False
        ask_step = self._decision.ask_step
        again = self._speeds_changed or (ask_step is not None and num_steps >= ask_step)
        if not again and num_steps >= self._next_check:
            self._next_check = num_steps + self._check_steps
            again = bool(self._by_speed or self.cluster.hosts or self.stalls.recent())
        return not self._is_formed or (self._config.grouping.regroup and again)

    def _decide(self, facts: Facts, num_steps: int) -> GroupingDecision:
        if self._config.ddp:
            self._by_speed = None
            speeds = {rank: worker.speed for rank, worker in facts.items()}
            decision = self._together.decide(speeds, generation=self.grouping.generation + 1, workers=facts)
            rate = self._decision.samples_per_s
            reason = "no local steps: one group of all workers"
            return dataclasses.replace(decision, reason=reason, before_samples_per_s=rate)
        is_first = not self._is_formed
        if is_first:
            by_speed = self._initial_groups(facts)
        else:
            present = self._by_speed or self._decision
            by_speed = self._policy.decide(RegroupFacts(present=present, workers=facts, num_steps=num_steps))
        if not is_first and self.grouping.generation and num_steps < self._config.grouping.hold_steps:
            return self._decision if self._by_speed else by_speed
        chosen = self.grouping.ranks if self._by_speed else None
        cluster = dataclasses.replace(self.cluster, stalls_s=self.stalls.recent())
        decision = self._count.decide(by_speed, facts, cluster, present=chosen, is_first=is_first)
        self._by_speed = None if decision is by_speed else by_speed
        grouping = dataclasses.replace(decision.grouping, generation=self.grouping.generation + 1)
        return dataclasses.replace(decision, grouping=grouping)

    def _initial_groups(self, facts: Facts) -> GroupingDecision:
        """Choose groups without regard to the current ones."""
        speeds = {rank: worker.speed for rank, worker in facts.items()}
        self._is_formed = True
        return self._groups.decide(speeds, generation=self.grouping.generation + 1, workers=facts)

    def _restart(self) -> None:
        """Start a new generation of the same groups, with all clocks at the same step."""
        grouping = dataclasses.replace(self.grouping, generation=self.grouping.generation + 1)
        self._decision = dataclasses.replace(self._decision, grouping=grouping)
        self._given = dict.fromkeys(self._given, 0)
        self._report(RowsEvent(generation=grouping.generation, reason=self._restart_reason))

    def _adopt(self, decision: GroupingDecision) -> None:
        self._speeds_changed = False
        if set(decision.grouping.ranks) == set(self.grouping.ranks):
            grouping = self.grouping
            if decision.grouping.period not in (0, grouping.period):  # that needs no merge, so no new generation
                grouping = dataclasses.replace(grouping, period=decision.grouping.period)
            if grouping is not self.grouping or (self._by_speed is not None and not self._has_reported):
                self._report(GroupingKeptEvent(generation=grouping.generation, reason=decision.reason))
            self._has_reported = self._by_speed is not None
            self._decision = dataclasses.replace(decision, grouping=grouping)
            return
        self._has_reported = self._by_speed is not None
        self._decision = decision
        self._next_check = 0
        self._given = dict.fromkeys(self._given, 0)
        self._report(
            GroupingEvent(
                generation=decision.grouping.generation,
                groups=decision.grouping.ranks,
                before_samples_per_s=decision.before_samples_per_s,
                samples_per_s=decision.samples_per_s,
                reason=decision.reason,
            )
        )
