"""Gradients that a step has applied and the script has not cleared, so that a later batch may add to them.

A member that skips a batch joins the group's reduction, which overwrites ``p.grad``. If all members skip it, they get
their tensors back. Otherwise it keeps the group's new gradient, unless its script had cleared the old one. It cannot
know whether the other scripts then clip or clear theirs, so the members compare their gradients if the script then
uses them: by a backward pass that adds to them, or to compute a gradient that it assigns.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import InflightGradient, readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.norms import partial_norms, read_norm, stored_values
from hpcps.torch.gradient.parameter_hooks import ParameterHooks
from hpcps.torch.gradient.reads import ReadWatch
from hpcps.torch.intercept.autograd import uncompiled, will_accumulate
from hpcps.torch.step.assigned_gradients import has_gradient
from hpcps.worker.columns import Fields
from hpcps.worker.step_agreement import UNMEASURED, norms_differ
from hpcps.worker.step_state import Phase

__all__ = ["Uncleared", "UnclearedGradients", "has_values"]


class Uncleared(NamedTuple):
    """The ``p.grad`` of one parameter. ``is_exposed`` is False if the script has assigned it."""

    param_index: int
    gradient: torch.Tensor
    is_exposed: bool


@dataclass(slots=True)
class _Use:
    """What the script has done with its uncleared gradient after a step that some member skipped.

    Args:
        held_norm: its norm before that.
        added_norm: the norm of what a backward pass has added to.
        is_added: that pass has added to it, or to a gradient that may be computed from it.
        is_read: the script has read it or left it in ``p.grad``, which matters if it assigns the next gradient.
    """

    held_norm: float = UNMEASURED
    added_norm: float = UNMEASURED
    is_added: bool = False
    is_read: bool = False


class UnclearedGradients(GradientHooks):
    """The uncleared gradients of one worker."""

    def __init__(self, gradients: GroupGradients, rank: int) -> None:
        self._gradients = gradients
        self._rank = rank
        self._hooks = ParameterHooks()
        self._watch = ReadWatch()
        self._use = _Use()
        self._may_differ = False
        self._is_difference_pending = False
        """The members have held different gradients, and none has shown yet whether the script uses them."""
        self._is_difference_used = False
        """The gradient in progress is computed from those, so no step may apply it."""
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

    def watch(self) -> None:
        """Observe from now on what the script does with its gradient, if that may differ between the members."""
        self._watch.stop()
        if self._may_differ and self._is_between_gradients:
            uncleared = self._find()
            self._use = _Use(held_norm=_measure_norm(uncleared))
            held = [readable(each.gradient) for each in uncleared if not is_discarded(each.gradient)]
            self._watch = ReadWatch(held if self._use.held_norm else ())

    def forget_reads(self) -> None:
        """Record that the script has cleared its gradient, so its earlier reads were not for the next one."""
        self._watch.is_read = self._use.is_read = False

    def facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        use = self._use
        is_used = use.is_added or (use.is_read and self._gradients.is_assigned)
        return {"held_norm": use.held_norm, "added_norm": use.added_norm, "uses_held": is_used}

    def check_step(self) -> None:
        """Raise `DataError` if the members have used different gradients."""
        if self._is_difference_used:
            raise DataError(
                f"cannot step at rank {self._rank}: the script uses the gradient of an earlier step, which a worker"
                " lacks because it skipped that batch; call optimizer.zero_grad() before each new gradient, or skip a"
                " batch on all workers with job.any(flag)"
            )

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        self._hooks.remove()
        self._watch.stop()

    def start_step(self, *, kept: bool, carries: bool) -> None:
        self._is_difference_used &= kept
        if self._use.held_norm > 0:
            is_left = any(self._is_watched(each.grad) for each in self._gradients.reducer.params)
            self._use.is_read |= self._watch.is_read or is_left
        self._watch.stop()

    def after_reduce(self) -> None:
        summed = self._gradients.state.last
        self._use = _Use()
        if not (summed.is_partial or (self._may_differ and any(summed.computed))):
            return
        computing = summed.facts[list(summed.computed)]
        is_used = bool(computing["uses_held"].any())
        self._is_difference_pending |= norms_differ(summed.facts["held_norm"])
        self._is_difference_used |= norms_differ(computing["added_norm"]) or (self._is_difference_pending and is_used)
        self._is_difference_pending &= not (computing["held_norm"] > 0).any()
        self._may_differ = summed.is_partial or self._is_difference_pending
        if self._may_differ:
            self._hooks.add_before(self._gradients.reducer.params, self._measure)

    @uncompiled
    def _measure(self, _: torch.Tensor) -> None:
        """Run before autograd adds to ``p.grad``, while zeros still show that the script has cleared it in place."""
        use = self._use
        if self._may_differ and use.added_norm < 0 and self._is_between_gradients and will_accumulate():
            uncleared = self._find()
            # Gradients that the script has assigned in this batch may rightly differ.
            left = [each for each in uncleared if each.is_exposed or self._is_watched(each.gradient)]
            is_derived = self._watch.is_read and len(left) < len(uncleared)
            self._watch.stop()
            use.added_norm = _measure_norm(left)
            use.is_added = is_derived or use.added_norm > 0

    def _is_watched(self, gradient: torch.Tensor | None) -> bool:
        return (gradient.held if isinstance(gradient, InflightGradient) else gradient) in self._watch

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
    return any(bool(values.any()) for values in stored_values(each.gradient for each in uncleared))


def _measure_norm(uncleared: list[Uncleared]) -> float:
    return read_norm(partial_norms(each.gradient for each in uncleared))
