"""The groups of a DDP script: each reduces gradients by itself, and a `Merger` joins their parameters.

A group's gradient is its part of the pooled gradient, divided by its fraction of the global batch.

When a script accumulates without ``no_sync``, a gradient that is already reduced stays in ``p.grad``, and
must not be divided again. So the later backward passes of a step are divided as they accumulate, and the members then
take the plain mean, which leaves the carried part as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from hpcps.ddp.gradients.reduction import Reduction
from hpcps.torch.model.shard_parameters import ShardParameters
from hpcps.torch.update.derived_state import DerivedState
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger

__all__ = ["Groups"]

_Gradients = tuple[torch.Tensor | None, ...]


class CarriedGradient:
    """Scales what autograd adds to some parameters' gradients.

    Attributes:
        is_carried: ``p.grad`` may hold a reduced gradient that no optimizer has used.
    """

    def __init__(self, params: Sequence[torch.Tensor]) -> None:
        self.is_carried = False
        self._params = params
        self._factor = 1.0
        self._may_be_cleared = False
        # Unlike a tensor's hook, that of its accumulator does not run for torch.autograd.grad.
        self._nodes = [_accumulator(param) for param in params]
        self._hooks = [node.register_prehook(self._scale) for node in self._nodes]

    def begin(self, factor: float) -> None:
        """Multiply further gradients by ``factor``, after a reduction."""
        self.is_carried = True
        self._factor = factor
        self._may_be_cleared = True

    def end(self) -> None:
        """Run when the gradient has been used."""
        self.is_carried = False

    def begin_pass(self) -> None:
        """Run before a forward pass. Until its backward pass, a script without an optimizer may clear the gradient."""
        self._may_be_cleared = True

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _scale(self, gradients: _Gradients) -> _Gradients | None:
        if self.is_carried and self._may_be_cleared:
            self._may_be_cleared = False
            self.is_carried = any(param.grad is not None and param.grad.any() for param in self._params)
        if not self.is_carried or self._factor == 1:
            return None
        return tuple(None if each is None else each * self._factor for each in gradients)


def _accumulator(param: torch.Tensor) -> torch.autograd.graph.Node:
    """Also of a frozen parameter, which the script may unfreeze."""
    was_trained = param.requires_grad
    node = torch.autograd.graph.get_gradient_edge(param.requires_grad_()).node
    param.requires_grad_(was_trained)
    return node


class Groups:
    """One worker's part, from the forming of several groups to their end. Construction is collective over the workers.

    Args:
        worker: this worker, which has adopted the groups.
        params: the trained parameters.
        reduction: sums their gradients over the group.
        optimizers: returns the optimizers that have stepped them.
        derived: the other state that merges cover.
    """

    def __init__(
        self,
        worker: WorkerContext,
        params: Sequence[torch.Tensor],
        *,
        reduction: Reduction,
        optimizers: Callable[[], Sequence[torch.optim.Optimizer]],
        derived: DerivedState,
    ) -> None:
        self.reduction = reduction
        self.carried = CarriedGradient(params)
        self._parameters = ShardParameters(params, optimizers)
        self.merger = Merger(worker.client, self._parameters)
        self.merger.begin_generation()
        self._num_workers = worker.num_workers
        self._derived = derived
        self._batch_frac = len(worker.client.group.workers) / worker.num_workers
        self._num_arrived = 0
        self._is_deferred = False
        """The merger does not know of the step before the last one either."""

    def reduce(self, batch_frac: float) -> None:
        """Finish the reduction, given this worker's fraction of the global batch. Collective over the group."""
        is_carried = self.carried.is_carried
        num_arrived = self.merger.count_arrived()
        rows = self.reduction.average(batch_frac=batch_frac, num_arrived=num_arrived, is_divided=is_carried)
        if not is_carried:
            self._batch_frac = float(rows["batch_frac"].sum())
        self._num_arrived = int(rows["num_arrived"][:, 0].min())
        self.carried.begin(len(rows) / self._num_workers / self._batch_frac if self._batch_frac else 1.0)

    def count_step(self, *, is_open: bool = False) -> None:
        """Tell the merger of the last step, which ``is_open`` if the script's optimizer has yet to make it.

        The script may then have changed weights for a second pass, as SAM does. Undoing that would undo a merge.
        """
        if is_open and not self._is_deferred and self._parameters.changed():
            self._is_deferred = True
            return
        frac = self._batch_frac
        self.merger.find_writes()
        self.merger.after_step(
            0, weight=frac, batch_frac=frac, num_arrived=self._num_arrived, num_missed=self._is_deferred
        )
        self._is_deferred = False

    def merge(self, *, has_step: bool) -> None:
        """Merge between two steps, of which the merger does not know the last if ``has_step``. Collective."""
        if has_step:
            self._is_deferred = False
            self.merger.find_writes()
            self.merger.count_step(0, weight=self._batch_frac, batch_frac=self._batch_frac)
        self.merger.merge()
        self._derived.merge(self._batch_frac)

    def close(self) -> None:
        """Stop pushing, and release the parameters."""
        self.merger.end_pushes()
        self.reduction.close()
        self.carried.close()
