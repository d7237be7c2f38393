"""Decides how many batches one assignment covers, so that the workers of a large job need not ask for each.

A lease fixes the next batches. That delays the reaction to a change of speed or to a signal, so it lasts at most
`MAX_LEASE_S`. The workers' leases end at different batches, which spreads their requests evenly over the steps.
At the start of an epoch all ask together, so the first leases are short.

A small DDP job gets leases too if its steps are short, because a request then costs a noticeable part of a step.
There are no leases with ``staleness.ssp`` or with sample costs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from hpcps.coordinator.batches import Loader
from hpcps.core.config import MAX_LEASE_STEPS, RunConfig
from hpcps.protocol.batch_messages import AssignmentRequest

__all__ = ["Leases"]

MAX_LEASE_S = 8.0
"""Well within the 30 s that Slurm leaves between its signal and the kill."""
WORKERS_PER_STEP = 16
"""By default, leases are so long that about this many end in each step."""
_PAUSE_STEPS = 8
"""Steps without leases after a worker's memory cap has fallen, because a lease would delay a further fall."""
SHORT_LEASE_S = 0.4
"""Longest lease of a small DDP job, in seconds. A job with longer steps asks for every batch."""
SHORT_LEASE_STEPS = 8
"""The same bound in batches. Such leases begin only after the warm-up."""


class Leases:
    """The lease lengths of the workers, by world rank.

    Attributes:
        max_steps: the longest lease in batches; below 2, only DDP scripts get leases.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int]) -> None:
        wanted = config.data.lease_steps or min(MAX_LEASE_STEPS, len(workers) // WORKERS_PER_STEP)
        self.max_steps = 0 if config.capacity.purpose.stops_script else wanted
        self._has_short_leases = not (config.capacity.purpose.stops_script or config.data.lease_steps)
        self._first_short_step = config.capacity.settle_steps + SHORT_LEASE_STEPS
        self._phases = {rank: index for index, rank in enumerate(workers)}
        self._previous: dict[int, AssignmentRequest] = {}
        """Each worker's previous request."""
        self._caps: dict[int, int] = {}
        self._paused_until = 0

    def are_used(self, loader: Loader) -> bool:
        """Whether a loader's assignments may cover several batches."""
        return self.max_steps > 1 or (loader.is_script and self._has_short_leases)

    def note_memory(self, request: AssignmentRequest, *, step: int) -> None:
        """After a worker's memory cap has fallen, grant no leases for a while: it may have to fall again."""
        if request.max_samples:
            before = self._caps.get(request.rank, math.inf)
            self._caps[request.rank] = request.max_samples
            if request.max_samples < before:
                self._paused_until = step + _PAUSE_STEPS

    def num_following(self, request: AssignmentRequest, *, step: int) -> int:
        """Return how many batches may come with a requested one; none until the worker has shown its step time."""
        last = self._previous.get(request.rank, request)
        self._previous[request.rank] = request
        is_same_pass = (last.loader, last.epoch) == (request.loader, request.epoch)
        if not is_same_pass or request.done <= last.done or step < self._paused_until:
            return 0
        step_s = max((request.sent_s - last.sent_s) / (request.done - last.done), 1e-9)
        if self.max_steps < 2:
            # Powers of two end together, so the diagnosis gets the same steps from all workers.
            length = 1 << int(math.log2(max(1.0, min(SHORT_LEASE_STEPS, SHORT_LEASE_S / step_s))))
            return -(request.index + 1) % length if step >= self._first_short_step else 0
        length = int(min(self.max_steps, 2 * request.done, MAX_LEASE_S / step_s))
        return -(request.index + 1 + self._phases[request.rank]) % length if length > 1 else 0
