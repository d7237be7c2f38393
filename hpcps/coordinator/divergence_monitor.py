"""The divergence monitor: collects the workers' loss and the servers' measurements, and tracks the sync level.

Runs on the first server, next to the coordinator. Other components enforce the level:

    level   servers (policy.window)                               coordinator
    0       windows close at their deadline                       as configured
    1       wait for all, slightly longer than the slowest step   as configured
    2       wait for all                                          a group is at most two steps ahead of the slowest
    3       wait for all                                          all workers form one group, as in sync mode

The single group is formed at the next safe point (`hpcps.coordinator.regrouping`); a script without one behaves as at
level 2. If no loss is logged, only gradient agreement counts. This module reads no clock; the policy decides.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from hpcps.coordinator.speeds import Report
from hpcps.core.config import RunConfig
from hpcps.core.events import GuardEvent, StaleEvent
from hpcps.policy.divergence import TOP_LEVEL, DivergenceFacts, DivergencePolicy, DivergenceState
from hpcps.protocol.batch_messages import AssignmentRequest
from hpcps.protocol.control import ServerLoad

__all__ = ["CHECK_STEPS", "DivergenceMonitor", "is_single_group", "ssp_bound"]

CHECK_STEPS = 10
"""Steps of the median worker between two checks."""

STALE_STEPS = 3
"""Mean staleness in steps (versions divided by the number of groups) above which a hint is reported.

The default bound on a worker's in-flight steps is 2, and a window holds several groups.
"""

SSP_LEVEL, SSP_STEPS = 2, 2
"""From this level on, no group may be more than this many steps ahead of the slowest one."""


class DivergenceMonitor:
    """The sync level of a job.

    Args:
        config: the run's settings.
        workers: world ranks of the workers.
        report: receives an event for every change of level (``guard``), and one for very stale gradients (``stale``).
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], *, report: Report) -> None:
        self._config = config
        self._report = report
        self._policy = DivergencePolicy(config.divergence)
        self._state = DivergenceState()
        self._steps = dict.fromkeys(workers, 0)
        self._next_check = CHECK_STEPS
        self._num_due = 0
        """Workers that have reached that step."""
        self._loads: dict[int, ServerLoad] = {}
        self._loss_sum = self._loss_weight = 0.0
        self._has_reported_stale = False

    @property
    def level(self) -> int:
        """The current level."""
        return self._state.level

    def on_load(self, load: ServerLoad) -> None:
        """Record a server's measurements."""
        self._loads[load.server] = load

    def on_request(
        self, request: AssignmentRequest, *, trains: bool, num_groups: int, num_batches: int = 1
    ) -> int | None:
        """Record a worker's finished steps.

        Args:
            request: has the metrics that the worker logged since its previous request.
            trains: the request is for a training batch.
            num_groups: number of groups in the current grouping.
            num_batches: that the worker has requested since its previous request, with this one.

        Returns:
            The new level if it changes, else None.
        """
        before = self._steps[request.rank]
        # Empty batches count too, so an idle worker delays no check.
        self._steps[request.rank] += num_batches if trains else 0
        for name, total, weight in zip(request.logged, request.sums, request.weights, strict=True):
            if name == self._config.divergence.loss_name:
                self._loss_sum += total
                self._loss_weight += weight
        self._num_due += before < self._next_check <= self._steps[request.rank]
        if 2 * self._num_due <= len(self._steps):
            return None
        step = statistics.median_low(self._steps.values())
        self._next_check = step + CHECK_STEPS
        self._num_due = sum(steps >= self._next_check for steps in self._steps.values())
        return self._check(step, num_groups)

    def _check(self, step: int, num_groups: int) -> int | None:
        before = self._state.level
        facts = self._facts(step, num_groups)
        self._report_stale(facts)
        decision = self._policy.decide(facts, self._state)
        self._state = state = decision.state
        if decision.level == before:
            return None
        self._report(
            GuardEvent(
                step=step,
                level=decision.level,
                before=before,
                loss=_finite(state.smooth if state.losses else math.nan),
                best=_finite(state.best),
                agreement=_finite(facts.agreement),
                staleness=facts.staleness,
                late_frac=facts.late_frac,
                reason=decision.reason,
            )
        )
        return decision.level

    def _report_stale(self, facts: DivergenceFacts) -> None:
        """Hint, once per job, that a learning rate that works in sync mode may be too large at this staleness."""
        if facts.staleness > STALE_STEPS * facts.num_groups and not self._has_reported_stale:
            self._has_reported_stale = True
            hint = "lower staleness.bound, set staleness.ssp, or use a smaller learning rate or momentum than in sync"
            reason = f"gradients are {facts.staleness:.1f} versions old; {hint}"
            self._report(
                StaleEvent(step=facts.step, staleness=facts.staleness, num_groups=facts.num_groups, reason=reason)
            )

    def _facts(self, step: int, num_groups: int) -> DivergenceFacts:
        """Summarize and reset the data collected since the last check."""
        loads = list(self._loads.values())
        self._loads = {}
        loss = self._loss_sum / self._loss_weight if self._loss_weight > 0 else None
        self._loss_sum = self._loss_weight = 0.0
        num_pushes = max(1, sum(load.num_pushes for load in loads))
        compared = [load.agreement for load in loads if load.agreement < 1]
        return DivergenceFacts(
            mode=self._config.sync_mode,
            num_groups=num_groups,
            step=step,
            loss=loss,
            agreement=statistics.fmean(compared) if compared else None,
            staleness=sum(load.staleness * load.num_pushes for load in loads) / num_pushes,
            late_frac=sum(load.num_late for load in loads) / num_pushes,
        )


def ssp_bound(configured: int, level: int) -> int:
    """The steps that a group may be ahead of the slowest one at a level; 0: unbounded."""
    if level < SSP_LEVEL:
        return configured
    return min(configured, SSP_STEPS) if configured else SSP_STEPS


def is_single_group(level: int) -> bool:
    """True if all workers form one group at this level."""
    return level >= TOP_LEVEL


def _finite(value: float | None) -> float | None:
    """Replace a non-finite value, which an event cannot hold, with None."""
    return value if value is not None and math.isfinite(value) else None
