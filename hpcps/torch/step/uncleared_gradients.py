"""Gradients that a step has applied and the script has not cleared, so that a later batch may add to them.

A member that skips a batch joins the group's reduction, which overwrites ``p.grad``. If all members skip it, they get
their tensors back. Otherwise it keeps the group's new gradient, unless its script had cleared the old one. It cannot
know whether the other scripts then clip or clear theirs, so the members compare what their next backward pass adds to.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.parameter_hooks import ParameterHooks
from hpcps.torch.intercept.autograd import uncompiled, will_accumulate
from hpcps.torch.step.assigned_gradients import has_gradient
from hpcps.worker.step_state import Phase

__all__ = ["Uncleared", "UnclearedGradients", "has_values"]

_UNMEASURED = -1.0
_NORM_TOLERANCE = 1e-3
"""Relative. Unequal devices round a norm differently."""


class Uncleared(NamedTuple):
    """The ``p.grad`` of one parameter. ``is_exposed`` is False if the script has assigned it."""

    param_index: int
    gradient: torch.Tensor
    is_exposed: bool


class UnclearedGradients(GradientHooks):
    """The uncleared gradients of one worker.

    Attributes:
        norm: for the next summary, the norm of what the first backward pass after a partial step has added to.
    """

    def __init__(self, gradients: GroupGradients, rank: int) -> None:
        self.norm = _UNMEASURED
        self._gradients = gradients
        self._rank = rank
        self._hooks = ParameterHooks()
        self._may_differ = False
        self._have_differed = False
        gradients.hooks.append(self)

    def set_aside(self) -> list[Uncleared]:
        """Empty ``p.grad`` before the reduction for a skipped batch, and return its tensors."""
        uncleared = self._find()
        for each in uncleared:
            self._gradients.reducer.params[each.param_index].grad = None
        return uncleared

    def put_back(self, uncleared: list[Uncleared]) -> None:
        """Undo `set_aside` after a reduction to which no member has contributed."""
        for index, gradient, is_exposed in uncleared:
            if is_exposed:
                self._gradients.collector.expose(index, gradient)
            else:
                self._gradients.reducer.params[index].grad = gradient
        self._gradients.state.forget_applied()  # a further optimizer must not step with the empty reduction instead

    def check_step(self) -> None:
        """Raise `DataError` if the members have added to different gradients."""
        if self._have_differed:
            raise DataError(
                f"cannot step at rank {self._rank}: the script adds to the gradient of an earlier step, which a worker"
                " lacks because it skipped that batch; call optimizer.zero_grad() before each backward, or skip a batch"
                " on all workers with job.any(flag)"
            )

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        self._hooks.remove()

    def start_step(self, *, kept: bool, carries: bool) -> None:
        self._have_differed &= kept

    def after_reduce(self) -> None:
        summed = self._gradients.state.last
        self.norm = _UNMEASURED
        if not any(summed.computed):
            return
        norms = [each for each in summed.facts["uncleared_norm"][list(summed.computed)].tolist() if each >= 0]
        self._have_differed |= bool(norms) and not math.isclose(min(norms), max(norms), rel_tol=_NORM_TOLERANCE)
        self._may_differ = summed.is_partial
        if summed.is_partial:
            self._hooks.add_before(self._gradients.reducer.params, self._measure)

    @uncompiled
    def _measure(self, _: torch.Tensor) -> None:
        """Run before autograd adds to ``p.grad``, while zeros still show that the script has cleared it in place."""
        if self._may_differ and self._is_between_gradients and will_accumulate():
            reduced = [each for each in self._find() if each.is_exposed]  # assigned gradients may rightly differ
            self.norm = math.hypot(*(float(each.float().norm()) for each in _values_of(reduced)))

    @property
    def _is_between_gradients(self) -> bool:
        return self._gradients.state.phase in (Phase.APPLIED, Phase.EMPTY)

    def _find(self) -> list[Uncleared]:
        return [
            Uncleared(index, param.grad, self._gradients.collector.is_exposed(index))
            for index, param in enumerate(self._gradients.reducer.params)
            if self._is_between_gradients and param.grad is not None and has_gradient(param)
        ]


def has_values(uncleared: list[Uncleared]) -> bool:
    """Whether the script has neither removed nor zeroed these gradients."""
    return any(bool(each.any()) for each in _values_of(uncleared))


def _values_of(uncleared: list[Uncleared]) -> list[torch.Tensor]:
    gradients = [readable(each.gradient).detach() for each in uncleared if not is_discarded(each.gradient)]
    values = [each.coalesce().values() if each.is_sparse else each for each in gradients]
    return [torch.view_as_real(each.resolve_conj()) if each.is_complex() else each for each in values]
