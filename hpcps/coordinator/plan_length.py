"""Decides how many batches a plan covers.

A plan cannot be withdrawn, so it delays the reaction to a change of speed, to a lack of memory and to a signal. It
therefore lasts only so long that its messages cost next to nothing, and it is short while the sizes are changing.
"""

from __future__ import annotations

from hpcps.coordinator.batches import Pass
from hpcps.core.config import MAX_PLAN_BATCHES, RunConfig
from hpcps.protocol.batch_messages import StepReport

__all__ = ["WORKERS_PER_STEP", "PlanLength"]

WORKERS_PER_STEP = 16
"""The reports of a large job are spread over the steps of a plan, in sets of this many workers."""
_MIN_PLAN_S, _MAX_PLAN_S, _S_PER_WORKER = 0.3, 8.0, 1 / 32
"""How long a plan may last. The maximum is well within the 30 s that Slurm leaves between its signal and the kill."""
_STEADY_DIVISOR = 8
"""A plan of a small job covers at most the batches since the last change, divided by this."""
_MAX_GROUPS_BATCHES = 8
"""A group's lag shows only in whole plans, so those of a small job with several groups are no longer than this."""
_PAUSE_BATCHES = 8
"""Plans of one batch after a worker's memory cap has fallen, because it may have to fall again."""


class PlanLength:
    """The lengths of a job's plans for training. In the methods, ``step`` counts the global batches of all plans."""

    def __init__(self, config: RunConfig, num_workers: int) -> None:
        self._given = 1 if config.capacity.purpose.stops_script else config.data.lease_steps
        self._for_scale = num_workers // WORKERS_PER_STEP
        self._plan_s = min(_MAX_PLAN_S, max(_MIN_PLAN_S, _S_PER_WORKER * num_workers))
        self._steady: tuple[object, int] = None, 0
        """The latest split, and the step since which it applies."""
        self._caps: dict[int, int] = {}
        self._paused_until = 0

    def note_memory(self, report: StepReport, *, step: int) -> None:
        """Record a worker's memory cap."""
        if cap := report.max_samples:
            if cap < self._caps.get(report.rank, cap + 1):
                self._paused_until = step + _PAUSE_BATCHES
            self._caps[report.rank] = cap

    def decide(self, pass_: Pass, sizes: tuple[int, ...], *, done: int, step: int) -> int:
        """Return the most batches for the next plan of a pass, of which the leading worker has finished ``done``.

        The first plans of a pass are short, because the script may only peek at it, or read another loader meanwhile.
        """
        grouping = pass_.groupings[-1]
        if (sizes, grouping.generation) != self._steady[0]:
            self._steady = (sizes, grouping.generation), step
        steady = (step - self._steady[1]) // _STEADY_DIVISOR
        if len(grouping.groups) > 1:
            steady = min(steady, _MAX_GROUPS_BATCHES)
        most = min(self._given or max(self._for_scale, steady), MAX_PLAN_BATCHES, 2 * done, self._plan_s / pass_.step_s)
        return 1 if step < self._paused_until else max(1, int(most))
