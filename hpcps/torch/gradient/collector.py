"""Moves gradients from ``p.grad`` into the reducer's buffer, and the group's means back."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch

from hpcps.torch.gradient.aliases import GradientAliases
from hpcps.torch.gradient.exposed import Exposed
from hpcps.torch.gradient.sharded import ShardedGradient
from hpcps.torch.gradient.sparse import SparseGradients
from hpcps.torch.intercept.autograd import add_weighted_
from hpcps.torch.reduce.reducer import Reducer
from hpcps.worker.step_state import Phase, StepState

__all__ = ["Collector"]


@dataclass(slots=True, eq=False)
class Collector:
    """The tensors of the gradient in progress. `GroupGradients` documents the fields, and decides when each moves."""

    reducer: Reducer
    state: StepState
    sparse: SparseGradients
    sharded: bool
    exposed: Exposed = field(default_factory=Exposed)
    aliases: GradientAliases = field(default_factory=GradientAliases)

    def expose(self, index: int, gradient: torch.Tensor) -> None:
        """Put the group's gradient, or a placeholder for it, into ``p.grad``."""
        self.reducer.params[index].grad = self.exposed.tensors[index] = gradient

    def take_plain(self) -> None:
        """Move an unreduced gradient that a group of one has kept in ``p.grad`` into the reducer's buffer."""
        if self.state.phase is Phase.LOCAL and self.state.gradient.is_plain:
            self.state.end_plain()
            for index in filter(self.is_exposed, list(self.exposed.tensors)):
                self.take(index, self.reducer.params[index], 1.0)

    def take_replaced(self) -> None:
        """Update the buffer where a group of one has its unreduced gradient in ``p.grad`` too."""
        if self.state.phase is not Phase.LOCAL or self.reducer.keeps_autograd_gradient:
            return
        params = self.reducer.params
        for index in [index for index in self.exposed.tensors if params[index].grad is None]:
            del self.exposed.tensors[index]
            self.state.set_present(index, False)
        self.aliases.move_cleared(params)
        for index in [index for index in self.exposed.tensors if not self._shows_buffer(index)]:
            self.take(index, params[index], 1.0)

    def is_exposed(self, index: int) -> bool:
        """Whether a parameter's ``p.grad`` is the tensor that `expose` has put there."""
        return self.reducer.params[index].grad is self.exposed.tensors.get(index)

    def take(self, index: int, param: torch.nn.Parameter, scale: float) -> None:
        """Move ``p.grad``, times ``scale``, into the reducer's buffer."""
        given = param.grad
        gradient = self.state.gradient
        assert given is not None
        # An exposed p.grad holds the whole gradient so far, and the script may have changed it.
        is_first = self.exposed.tensors.pop(index, None) is not None or not gradient.present[index]
        self.state.set_present(index)
        if gradient.is_plain and self.reducer.keeps_autograd_gradient:
            self.expose(index, given.to_dense() if given.is_sparse and id(param) not in self.sparse.kept else given)
            return
        if given.is_sparse and scale:
            self.sparse.note(index, param, given)
        view = self.reducer.view(index)
        add_weighted_(view, given, scale, is_first=is_first)
        self.aliases.note_taken(index, given)
        param.grad = None
        if gradient.is_plain and param.dtype == view.dtype and param.device == view.device:
            self._expose_values(index, view)

    def fill_missing(self, *, num_members: int, is_sent: Callable[[int], bool]) -> None:
        """Fill the buffer for the parameters that got no gradient from a hook."""
        gradient = self.state.gradient
        reducer = self.reducer
        for index, param in enumerate(reducer.params):
            is_unweighted = reducer.keeps_autograd_gradient and not gradient.is_plain and index in self.exposed.tensors
            if gradient.present[index] and not is_unweighted:
                continue
            is_left = param.grad is not None  # by an earlier backward
            if gradient.computed and not self.sharded and is_left:
                is_sum = self.state.sums_loss and index in self.exposed.kept
                self.take(index, param, 1 / num_members if is_sum else gradient.scale)
            elif not (reducer.keeps_autograd_gradient or is_sent(index)):
                reducer.view(index).zero_()

    def expose_means(self, present: Sequence[bool]) -> None:
        """Put the group's means into ``p.grad``, or None for a parameter of which no member had a gradient."""
        with torch.no_grad():
            for index, (param, is_present) in enumerate(zip(self.reducer.params, present, strict=True)):
                if not is_present:
                    param.grad = None
                elif self.sharded:
                    self.aliases.note_sharded(index)
                    self.expose(index, ShardedGradient(param, index, self.reducer.decisions.unscale))
                elif not self._shows_buffer(index):
                    self.aliases.note_taken(index, param.grad)
                    self._expose_values(index, self.reducer.visible_gradient(index))

    def restore_sparse(self) -> None:
        """Make the means sparse where a member's gradient was. Collective over the group."""
        for index in self.sparse.restore(self.reducer.params):
            self.exposed.tensors[index] = self.reducer.params[index].grad  # type: ignore[assignment]

    def _shows_buffer(self, index: int) -> bool:
        """Whether ``p.grad`` is already exposed on the buffer's memory, as in a group of one."""
        gradient = self.reducer.params[index].grad
        if gradient is None or gradient.is_sparse or not self.is_exposed(index):
            return False
        return gradient.data_ptr() == self.reducer.view(index).data_ptr()

    def _expose_values(self, index: int, values: torch.Tensor) -> None:
        self.expose(index, self.aliases.expose(index, values, is_buffer=values is self.reducer.view(index)))
