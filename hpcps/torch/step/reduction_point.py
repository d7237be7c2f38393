"""Finds a gradient that the members have reduced at different points of the script, with a change between them.

torch's clipping starts the reduction of an assigned gradient. A member that clips alone, to log the norm, therefore
reduces before the others. If the script then scales ``p.grad``, that member scales the group's gradient, and the others
their own.

After such a reduction, each member measures the gradient that it steps with, plus what clipping has removed from it.
That is the reduced gradient with the script's own changes, so clipping for a log line does not affect it. Members that
have clipped equally often have reduced at the same point, and their changes, such as random noise, may differ.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.norms import partial_norms, read_norm
from hpcps.worker.step_agreement import UNMEASURED, norms_differ
from hpcps.worker.step_state import Phase

__all__ = ["ReductionPointCheck", "reduced_apart"]


class ReductionPointCheck(GradientHooks):
    """What one worker has done with a gradient whose reduction some member has started by clipping.

    Attributes:
        starts_by_clip: this member starts the next reduction by clipping.
        is_pending: the members have yet to compare such a gradient. It is the same on all of them.
    """

    def __init__(self, gradients: GroupGradients, *, num_optimizers: int) -> None:
        self._gradients = gradients
        self._num_optimizers = num_optimizers
        self.starts_by_clip = False
        self.is_pending = False
        self._clipping: list[torch.Tensor] = []
        self._inputs: list[list[torch.Tensor]] = []
        """The terms of the norm before each call of torch's clipping helper."""
        self._outputs: list[list[torch.Tensor]] = []
        self._stepped: list[torch.Tensor] = []
        gradients.hooks.append(self)

    def before_clip(self, tensors: Iterable[torch.Tensor]) -> None:
        """Measure the tensors that torch is about to clip."""
        self._clipping = [each for each in tensors if each.numel()] if self._measures() else []
        if self._clipping:
            self._inputs.append(partial_norms(self._clipping))
            self._outputs.append(self._inputs[-1])

    def after_clip(self) -> None:
        """Measure them again."""
        if self._clipping:
            self._outputs[-1] = partial_norms(self._clipping)

    def before_step(self, params: Iterable[torch.Tensor]) -> None:
        """Measure the gradient that an optimizer is about to use."""
        self._clipping = []
        if self._measures():
            self._stepped += partial_norms(each.grad for each in params)

    def take(self) -> list[float]:
        """Return how often this member has clipped, and its norm. Both are `UNMEASURED` if it has not stepped."""
        numbers = [UNMEASURED, UNMEASURED]
        if self._stepped:
            removed = _read(self._inputs) - _read(self._outputs)
            numbers = [len(self._inputs), read_norm(self._stepped) + removed]
        for each in (self._clipping, self._inputs, self._outputs, self._stepped):
            each.clear()
        self.is_pending = False
        return numbers

    def after_reduce(self) -> None:
        by_clip = self._gradients.state.last.facts["starts_by_clip"]
        self.is_pending = len(by_clip) > 1 and bool(by_clip.any())
        self.starts_by_clip = False

    def _measures(self) -> bool:
        state = self._gradients.state
        if not (self.is_pending and state.gradient.computed):
            return False
        return state.phase is Phase.REDUCED or any(map(state.can_apply, range(self._num_optimizers)))


def reduced_apart(rows: Iterable[Sequence[float]]) -> bool:
    """Whether the members have changed the gradient between their reductions, given each one's `take`."""
    measured = [row for row in rows if row[0] != UNMEASURED]
    return len({num_clips for num_clips, _ in measured}) > 1 and norms_differ(norm for _, norm in measured)


def _read(norms: list[list[torch.Tensor]]) -> float:
    return read_norm([term for terms in norms for term in terms]) if norms else 0.0
