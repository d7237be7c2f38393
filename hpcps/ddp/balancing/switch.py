"""Whether a DDP script is balanced at all, and what its user is told if its kind of training rules that out."""

from __future__ import annotations

import torch

from hpcps.errors import DataError
from hpcps.torch.intercept.sites import script_site
from hpcps.worker.context import WorkerContext

__all__ = ["DATA_PARALLEL", "BalancingSwitch"]

DATA_PARALLEL = "use DistributedDataParallel, fully_shard or ZeRO stage 1 or 2 over all workers"
"""The remedy for a model that hpcps cannot watch."""


class BalancingSwitch:
    """One worker's switch. Once it is off, it stays off.

    Attributes:
        is_on: batches may be balanced.
        has_model: the script has made a data-parallel model.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.is_on = worker.config.heterogeneous and worker.num_workers > 1
        self.has_model = False
        self._worker = worker
        self._num_unwrapped = 0

    def stop(self, reason: str, *, remedy: str) -> None:
        """Switch balancing off.

        Raises:
            DataError: the job only measures the script.
        """
        if self._worker.config.capacity.purpose.stops_script:  # it would not be stopped
            raise DataError(f"cannot measure the script: {reason}; need a plain DDP training loop")
        if self.is_on:
            self.is_on = False
            self._worker.notices.warn_unbalanced(
                f"hpcps does not speed this up: {reason} (at {script_site()}); {remedy}"
            )

    def note_backward(self) -> None:
        """Run before a backward pass. One without a model stops nothing: it may be a memory probe on one rank."""
        if self.has_model or self._worker.num_workers == 1 or not torch.distributed.is_initialized():
            return
        reason = "the script trains without DistributedDataParallel, fully_shard or ZeRO, as with FSDP1 or a pipeline"
        if self.is_on and not self._num_unwrapped:
            self._worker.notices.warn_unbalanced(
                f"hpcps does not speed this up while {reason} (at {script_site()}); {DATA_PARALLEL}"
            )
        self._num_unwrapped += 1
        capacity = self._worker.config.capacity
        if capacity.purpose.stops_script and self._num_unwrapped > capacity.settle_steps:
            self.stop(reason, remedy=DATA_PARALLEL)

    def close(self) -> None:
        """Run when the script has ended."""
        if (
            not self.has_model
            and self._worker.num_workers > 1
            and not (self._worker.notices.warnings or self._num_unwrapped)
        ):
            self._worker.notices.warn_unbalanced(
                "hpcps did not speed this up: the script made no DDP, FSDP2 or ZeRO model in this process"
            )
