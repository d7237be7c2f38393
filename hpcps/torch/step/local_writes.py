"""Refuses a gradient that each worker has overwritten with its own values, after the group has reduced it.

To notice such a write at once would cost a pass over the gradient in every step of every script. Instead the members
put a norm into their next summary at the two places where the write is likely, and compare those.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.worker.columns import Fields
from hpcps.worker.step_agreement import UNMEASURED, norms_differ

__all__ = ["LocalWrites"]


class LocalWrites:
    """The norms of one worker."""

    def __init__(self, gradients: GroupGradients, rank: int) -> None:
        self._gradients = gradients
        self._rank = rank
        self._clipped_norm = self._stepped_norm = UNMEASURED
        self._num_steps: Counter[int] = Counter()

    def note_clipped(self, params: Iterable[torch.Tensor]) -> None:
        """Record a gradient of an earlier step that torch is about to clip. It matters if the next step takes it."""
        self._clipped_norm = max(self._clipped_norm, 0.0) + _norm_of(params)

    def note_further_step(self, optimizer_index: int, params: Iterable[torch.Tensor]) -> None:
        """Record the gradient of an optimizer that steps after another one, in its steps 1, 2, 4 and so on."""
        self._num_steps[optimizer_index] += 1
        if self._num_steps[optimizer_index].bit_count() == 1:
            self._stepped_norm = max(self._stepped_norm, 0.0) + _norm_of(params)

    def forget(self) -> None:
        """Drop the norms, which say nothing about the members of another group."""
        self._clipped_norm = self._stepped_norm = UNMEASURED

    def take_facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        clipped_norm = self._clipped_norm if self._gradients.is_assigned else UNMEASURED
        facts: Fields = {"clipped_norm": clipped_norm, "stepped_norm": self._stepped_norm}
        self.forget()
        return facts

    def check_step(self) -> None:
        """Raise `DataError` if the last summary shows different norms."""
        facts = self._gradients.state.last.facts
        if norms_differ(facts["clipped_norm"].tolist()):
            raise DataError(
                f"cannot step at rank {self._rank}: the script has overwritten the p.grad of a backward pass in place,"
                " and torch's clipping has used each worker's own values; write p.grad = gradient, or call"
                " optimizer.clip_grad_norm_"
            )
        if norms_differ(facts["stepped_norm"].tolist()):
            raise DataError(
                f"cannot step at rank {self._rank}: an optimizer has stepped with each worker's own gradient, which the"
                " script had written over that of a backward pass; call its zero_grad() between the other optimizer's"
                " step and the assignment, or make the gradient a term of the loss"
            )


def _norm_of(params: Iterable[torch.Tensor]) -> float:
    """Return the 1-norm of the gradients, which still differs after they are clipped to the same 2-norm."""
    held = [readable(each.grad) for each in params if each.grad is not None and not is_discarded(each.grad)]
    values = [each.coalesce().values() if each.is_sparse else each for each in held]
    return sum(float(each.detach().abs().sum(dtype=torch.float32)) for each in values)
