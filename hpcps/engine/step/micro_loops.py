"""Completes the gradient of a loop over micro-batches, and refuses what would depend on their number."""

from __future__ import annotations

from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.sharded import ShardedGradient
from hpcps.engine.gradient.values import has_values
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import Phase

__all__ = ["MicroLoops"]


class MicroLoops:
    """One worker's loops over `MicroBatches`. ``is_auto``: the form of the loss decides its weight."""

    def __init__(self, worker: WorkerContext, gradients: GroupGradients, *, is_auto: bool) -> None:
        self._is_auto = is_auto
        self._worker = worker
        self._gradients = gradients
        self._num_loops = 0
        self._uncleared: set[int] = set()
        """The ids of the parameters whose earlier gradient would get the weight of one micro-batch."""

    def begin(self) -> int:
        """Return the number of a loop that begins."""
        gradients = self._gradients
        if self._is_auto and self._worker.num_workers == 1 and not self._num_loops:
            gradients.losses.start(only_micro=True)
        gradients.notice_clearing()
        if gradients.state.phase is not Phase.LOCAL:
            held = (param for param in gradients.reducer.params if param.grad is not None)
            self._uncleared = {
                id(each) for each in held if isinstance(each.grad, ShardedGradient) or has_values([each])
            }
        self._num_loops += 1
        return self._num_loops

    def end(self) -> None:
        """Reduce the gradient if the script has skipped the last micro-batch."""
        gradients = self._gradients
        metrics = self._worker.metrics
        if gradients.abort_failed_backward():
            return
        micro = gradients.state.gradient.micro
        if gradients.state.phase is Phase.LOCAL and micro and micro.loop == self._num_loops and not micro.is_last:
            metrics.end_compute()
            self.join_reduction()
            metrics.resume()

    def join_reduction(self) -> None:
        """Join the reduction that the other members begin in their last micro-batch, if this one has not."""
        if self._gradients.state.owes_reduction and not self._gradients.abort_failed_backward():
            self._gradients.finish_backward()

    def zero_grad(self, model: TrainedModel) -> None:
        """Run when the script clears the gradients of a model."""
        self._gradients.abort_failed_backward()
        current = self._worker.batch.micro
        if current and current.shares_loop(self._gradients.state.gradient.micro):
            raise DataError(
                f"cannot clear the gradients at rank {self._worker.rank} inside the loop over micro-batches: workers"
                " differ in their number; call optimizer.zero_grad() before that loop"
            )
        if self._uncleared:
            self._uncleared -= set(map(id, model.all_params))

    def check_complete(self, model: TrainedModel) -> None:
        """Raise `DataError` unless a step or clipping would use the gradient of the whole global batch."""
        current = self._worker.batch.micro
        state = self._gradients.state
        rank = self._worker.rank
        if current and not current.is_last:
            raise DataError(
                f"cannot use the gradient at rank {rank} inside the loop over micro-batches: workers differ in their"
                " number; clip and call optimizer.step() after that loop"
            )
        if state.owes_reduction and state.phase is Phase.LOCAL:
            raise DataError(
                f"cannot use the gradient at rank {rank}: the script left the loop over micro-batches early, so it is"
                " not reduced; skip micro-batches with continue, or skip the step"
            )
        if self._uncleared and state.gradient.micro and not self._uncleared.isdisjoint(map(id, model.all_params)):
            raise DataError(
                f"cannot use the gradient at rank {rank}: micro-batches were added to an earlier gradient of the group;"
                " call optimizer.zero_grad() before the loop over them, or put all backward calls of a step but those"
                " of the last loop into optimizer.no_sync() and clip only after that loop"
            )
