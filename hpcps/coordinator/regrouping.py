"""Decides when a new grouping of the workers may start.

A new grouping starts for all workers at the same batch, the first of a new plan. Each worker finishes the earlier
batches and then waits for the others. All reach that batch, because all take part in every batch. Only a script that
leaves a pass early or alternates between two loaders could skip it; in that case the groups stay as they are.

This module holds the decisions and their state; `choose_groups` chooses the groups.
Groups with local steps form as soon as the first steps are timed, because over a slow link every step of one
group is expensive. Across an uplink the first step is enough: it is slower than later ones, and slow steps favor one
group, so a split that wins by its time wins later too.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from hpcps.coordinator.speeds import Report
from hpcps.core.config import RunConfig
from hpcps.core.events import GroupingEvent, GroupingFixedEvent, GroupingKeptEvent, RowsEvent
from hpcps.core.layout import Grouping
from hpcps.core.units import counted
from hpcps.errors import DataError
from hpcps.policy.cost_model import ClusterFacts, CostModel, WorkerFacts
from hpcps.policy.grouping import GroupingDecision, choose_groups
from hpcps.policy.local_steps import AUTO_PERIODS, step_factor

__all__ = ["Regrouping"]

Facts = Mapping[int, WorkerFacts]
"""By world rank."""

_MIN_CHECK_STEPS, _MAX_CHECK_STEPS, _WORKERS_PER_CHECK_STEP = 10, 64, 16
"""Steps between two searches. The cost model reads all workers, so a large job consults it less often."""
_SPEED_SIGMAS = 3.0
"""Standard errors by which a speed must move, beyond ``grouping.margin_frac``, to change the groups by speed."""


class Regrouping:
    """The successive groupings of the workers.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        report: receives an event for every new grouping (``grouping``), when the same groups restart to migrate
            embedding rows (``rows``), and when the groups become final (``grouping_fixed``).

    Attributes:
        cluster: the known links, servers, model size and stalls.
        merge_waits: the workers' waits for the responses to changes.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], *, report: Report) -> None:
        self._config = config
        self._workers = workers
        self._report = report
        self._given_size = 1 if config.sync_mode == "async" else config.sync_group_size
        self._is_local = config.wants_local_steps and not config.ddp
        """The workers support local steps; a DDP script says so once it has a model."""
        self.cluster = ClusterFacts(is_on_workers=False)
        self.merge_waits = MergeWaits()
        self._decision = GroupingDecision(grouping=Grouping.of([workers], generation=0), follows_speeds=True)
        self._speeds: dict[int, float] = {}
        """The speeds by which workers are grouped. Each stays until the measured one has clearly moved away."""
        self._is_formed = config.sync_mode == "sync" or config.ddp
        """The groups have been split, or have been kept by measured speeds."""
        self._is_measured = False
        """A search has seen the measured speeds. The first steps are slower, and may suggest too short a period."""
        self._check_steps = max(_MIN_CHECK_STEPS, min(_MAX_CHECK_STEPS, len(workers) // _WORKERS_PER_CHECK_STEP))
        self._next_check = 0
        """The step of this grouping at which the next search is due."""
        self._restart_reason = ""
        """The reason for starting a new generation of the same groups; empty: none is requested."""
        self._fixed = False
        self._inside: dict[int, tuple[int, int]] = {}
        """The loader and epoch of each worker that is inside a pass."""
        self.num_batches = 0
        """Batches in the plans of the newest grouping; the coordinator counts them."""
        self.batches_per_step = 1
        """The largest number of batches that a script has accumulated into one step."""

    @property
    def grouping(self) -> Grouping:
        """The newest grouping; some workers may still be finishing batches of the previous one."""
        return self._decision.grouping

    @property
    def may_split_at_uplink(self) -> bool:
        """Whether the workers are one group across an uplink, and may make local steps instead."""
        is_whole = self._is_local and len(self.grouping.groups) == 1
        return is_whole and any(host.rack for host in self.cluster.rates)

    # --- events -------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Called when a training loader opens: form groups before the first batch if they need no measurement."""
        config = self._config
        prior = config.capacity.prior if config.heterogeneous else ()
        is_known = prior or not config.heterogeneous or config.sync_mode == "async"
        if is_known and (self._given_size or not self._is_local) and not (self._is_formed or self.num_batches):
            speeds = prior or [1.0] * len(self._workers)
            self._adopt(self._decide(dict(zip(self._workers, map(WorkerFacts, speeds), strict=True)), 0))
            self._is_formed = True

    def support_local_steps(self, is_supported: bool) -> None:
        """Record whether groups can step their own optimizers. If not, they push gradients, or a DDP script is one."""
        if self._is_local != is_supported:
            self._is_local = is_supported
            self._is_formed = (self._config.ddp and not is_supported) or len(self.grouping.groups) > 1
            self._is_measured = False

    def resume(self, groups: Sequence[Sequence[int]], period: int) -> None:
        """Continue with the groups of local steps that a checkpoint has, unless the settings ask for others."""
        fits = not self._given_size or self._given_size in map(len, groups)
        if self._is_local and fits and not self._is_formed and not self.num_batches:
            period = self._config.fixed_period or period
            grouping = Grouping.of(groups, generation=self.grouping.generation + 1, period=period)
            self._is_measured = True
            self._adopt(
                GroupingDecision(grouping=grouping, reason=f"as in the checkpoint; {counted(period, 'local step')}")
            )

    def enter(self, rank: int, loader: int, epoch: int, *, batches_per_step: int = 1) -> None:
        """Record that a worker trains in a pass.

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
            if not self._is_formed and not self._is_local:
                raise DataError(
                    f"cannot train on two loaders at once at rank {rank}: speeds are still being measured to form"
                    " groups; finish one loader before starting the other, or set capacity.prior",
                    rank=rank,
                )
            self._fixed = True
            if self._config.sync_mode == "hybrid":
                reason = "the script reads two loaders at once"
                self._report(GroupingFixedEvent(generation=self.grouping.generation, reason=reason))

    def is_in_other_pass(self, rank: int, loader: int, epoch: int) -> bool:
        """True if a worker is inside another pass, and so may only be peeking at this one."""
        return self._inside.get(rank, (loader, epoch)) != (loader, epoch)

    def leave(self, rank: int, loader: int, epoch: int) -> None:
        """Record that a worker's pass has ended."""
        if self._inside.get(rank) == (loader, epoch):
            del self._inside[rank]

    def request_restart(self, reason: str) -> None:
        """Request a new generation at the next safe point, to change something that all workers use."""
        self._restart_reason = reason

    # --- a new grouping -----------------------------------------------------------------------------

    def consider(self, facts: Callable[[], Facts | None], *, measured: bool, index: int) -> bool:
        """Start a new grouping with the next batch to be created, if one is due; True if one started.

        Args:
            facts: returns the facts of each worker, once there are enough steps.
            measured: every worker's speed has been measured.
            index: index of the batch in its pass.
        """
        num_steps = self.num_batches
        before = self.grouping
        if self._fixed or num_steps == 0 or index % self.batches_per_step:
            return False
        if not self._config.fixed_period and self.merge_waits.has_grown(before, step=num_steps):
            period = self.merge_waits.least_period
            reason = f"{counted(period, 'local step')}, because the groups have waited for the servers' responses"
            self._adopt(GroupingDecision(grouping=dataclasses.replace(before, period=period), reason=reason))
        if self._due(num_steps, measured) and (found := facts()) is not None:
            self._next_check = num_steps + min(num_steps, self._check_steps)
            self._adopt(self._decide(found, num_steps), is_news=measured and not self._is_measured)
            self._is_formed |= measured
            self._is_measured = measured
        if self._restart_reason and self.grouping.generation == before.generation:
            self._restart()
        self._restart_reason = ""
        return self.grouping.generation != before.generation

    def _keeps_members(self, num_steps: int) -> bool:
        is_held = self.grouping.generation > 0 and num_steps < self._config.grouping.hold_steps
        # In a DDP script each group has state that hpcps cannot see, such as a scheduler that has skipped a step.
        is_final = not self._config.grouping.regroup or (self._config.ddp and len(self.grouping.groups) > 1)
        return self._is_formed and (is_held or is_final)

    def _due(self, num_steps: int, measured: bool) -> bool:
        """Whether to search. Groups that push gradients wait for measured speeds; a period is corrected until then."""
        if self._config.ddp and not self._is_local:
            return len(self.grouping.groups) > 1
        if num_steps < self._next_check or not (self._is_local or (measured and self._config.sync_mode == "hybrid")):
            return False
        return not self._keeps_members(num_steps) or (self._is_local and not self._is_measured)

    def _decide(self, facts: Facts, num_steps: int) -> GroupingDecision:
        config = self._config
        if config.ddp and not self._is_local:
            whole = Grouping.of([facts], generation=self.grouping.generation + 1)
            return GroupingDecision(grouping=whole, reason="no local steps: one group of all workers")
        for rank, worker in facts.items():
            held = self._speeds.get(rank) if self._is_measured else None
            margin = 1 + config.grouping.margin_frac + _SPEED_SIGMAS * worker.error_frac
            if held is None or not held / margin <= worker.speed <= held * margin:
                self._speeds[rank] = worker.speed
        periods = [config.fixed_period] if config.fixed_period else AUTO_PERIODS
        periods = [each for each in periods if each >= self.merge_waits.least_period] if self._is_local else []
        cluster = dataclasses.replace(self.cluster, is_on_workers=self.cluster.is_on_workers or self._is_local)
        decision = choose_groups(
            CostModel(facts, cluster, config.staleness),
            self._speeds,
            self._decision,
            size=self._given_size,
            periods=periods,
            keeps_members=self._keeps_members(num_steps),
        )
        forced = f"; --sync-group-size {config.sync_group_size} forces this grouping" if config.sync_group_size else ""
        return dataclasses.replace(decision, reason=f"{config.sync_mode}: {decision.reason}{forced}")

    def _restart(self) -> None:
        """Start a new generation of the same groups, with all clocks at the same step."""
        grouping = dataclasses.replace(self.grouping, generation=self.grouping.generation + 1)
        self._decision = dataclasses.replace(self._decision, grouping=grouping)
        self.num_batches = 0
        self._report(RowsEvent(generation=grouping.generation, reason=self._restart_reason))

    def _adopt(self, decision: GroupingDecision, *, is_news: bool = False) -> None:
        """Follow a decision. One that changes nothing is reported only if it is news."""
        if set(decision.grouping.ranks) == set(self.grouping.ranks):
            grouping = self.grouping
            if decision.grouping.period not in (0, grouping.period):  # that needs no merge, so no new generation
                grouping = dataclasses.replace(grouping, period=decision.grouping.period)
            if grouping is not self.grouping or (is_news and len(grouping.groups) == 1):
                self._report(GroupingKeptEvent(generation=grouping.generation, reason=decision.reason))
            self._decision = dataclasses.replace(decision, grouping=grouping)
            return
        self._is_formed = True
        self._decision = decision
        self._next_check = 0
        self.num_batches = 0
        self._report(
            GroupingEvent(
                generation=decision.grouping.generation,
                groups=decision.grouping.ranks,
                before_samples_per_s=decision.before_samples_per_s,
                samples_per_s=decision.samples_per_s,
                reason=decision.reason,
            )
        )


# --- the least period --------------------------------------------------------------------------------
# Learns from the groups' waits that a period is too short. Links are probed only briefly, and may slow down later.
#
# With local steps, a group waits only if the response to its change is overdue. The waits are summed over
# `_NUM_PERIODS` periods. If the longest sum costs more than the extra steps of twice the period would, the least period
# doubles. The next measurement is then ignored, because the links still carry the backlog. The least period never falls
# again.


_NUM_PERIODS = 2
"""Periods in one measurement. The first period of a grouping has no response to wait for."""
_NOISE_FRAC = 0.02
"""Fraction of a step by which a measured wait must exceed the cost of a longer period; less may be noise."""


class MergeWaits:
    """The workers' waits for the responses to their changes.

    Attributes:
        least_period: the shortest period that has not been found too short.
    """

    def __init__(self) -> None:
        self.least_period = 0
        self._waits_s: dict[int, float] = defaultdict(float)
        self._compute_s: dict[int, float] = defaultdict(float)
        self._grouping: Grouping | None = None
        self._end_step = 0
        self._has_backlog = False
        """The links still carry changes of the period that was too short."""

    def record(self, rank: int, *, wait_s: float, compute_s: float) -> None:
        """Record a worker's wait, and the compute time of the same steps."""
        self._waits_s[rank] += wait_s
        self._compute_s[rank] += compute_s

    def has_grown(self, grouping: Grouping, *, step: int) -> bool:
        """End the measurement if it is complete at this step of a grouping; True if ``least_period`` has grown."""
        is_new = grouping is not self._grouping
        if not is_new and (step < self._end_step or not 0 < grouping.period <= AUTO_PERIODS[-1] // 2):
            return False
        wait_s, compute_s = (max(each.values(), default=0.0) for each in (self._waits_s, self._compute_s))
        self._waits_s, self._compute_s = defaultdict(float), defaultdict(float)
        self._grouping = grouping
        self._end_step = step + _NUM_PERIODS * grouping.period
        if is_new:
            return False
        now, doubled = (step_factor(len(grouping.groups), times * grouping.period) for times in (1, 2))
        self._has_backlog = wait_s > (doubled / now - 1 + _NOISE_FRAC) * compute_s and not self._has_backlog
        if self._has_backlog:
            self.least_period = 2 * grouping.period
        return self._has_backlog
