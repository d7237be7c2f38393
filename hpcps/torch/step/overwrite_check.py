"""Refuses a gradient that each worker has overwritten with its own values, after the group has reduced it.

To notice such a write at once would cost a pass over the gradient in every step of every script. Instead the members
measure it in two places: where torch clips an old gradient, and where an optimizer steps after another one. The norms
stay on their devices until the next reduction, which waits for those anyway, and are compared in its summary.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.norms import partial_norms, read_norm
from hpcps.worker.client import WorkerClient
from hpcps.worker.columns import Fields
from hpcps.worker.step_agreement import UNMEASURED, norms_differ

__all__ = ["OverwriteCheck"]


class OverwriteCheck:
    """The norms of one worker."""

    def __init__(self, gradients: GroupGradients, client: WorkerClient) -> None:
        self._gradients = gradients
        self._client = client
        self._clipped: list[torch.Tensor] = []
        self._stepped: list[torch.Tensor] = []
        self._members = client.group.workers
        """The group that has made those steps."""

    def before_clip(self, params: Iterable[torch.Tensor]) -> None:
        """Measure a gradient of an earlier step that torch is about to clip. It matters if the next step takes it."""
        self._clipped += partial_norms(each.grad for each in params)

    def before_second_optimizer(self, params: Iterable[torch.Tensor]) -> None:
        """Measure the gradient of an optimizer that steps after another one."""
        self._members = self._client.group.workers
        if len(self._members) > 1:
            self._stepped += partial_norms(each.grad for each in params)

    def leave_group(self) -> None:
        """Forget the clipped gradient, which says nothing about the members of another group."""
        self._clipped.clear()

    def take_facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        if not self._gradients.is_assigned:
            self._clipped.clear()
        return {"clipped_norm": _take_norm(self._clipped), "stepped_norm": _take_norm(self._stepped)}

    def check_step(self) -> None:
        """Raise `DataError` if the last summary shows different norms."""
        facts = self._gradients.state.last.facts
        if norms_differ(facts["clipped_norm"].tolist()):
            raise DataError(
                f"cannot step at rank {self._client.rank}: the script has overwritten the p.grad of a backward pass in"
                " place, and torch's clipping has used each worker's own values; write p.grad = gradient, or call"
                " optimizer.clip_grad_norm_"
            )
        self._check_stepped(facts["stepped_norm"].tolist())

    def check_last_step(self) -> None:
        """Check a step that no reduction of the same group follows. Collective over the workers."""
        own = _take_norm(self._stepped)
        norms = self._client.gather([own], "the other workers' last step")[:, 0]
        if own != UNMEASURED:
            self._check_stepped(norms[self._client.roles.workers.index(rank)] for rank in self._members)

    def _check_stepped(self, norms: Iterable[float]) -> None:
        if norms_differ(norms):
            raise DataError(
                f"cannot continue at rank {self._client.rank}: an optimizer has stepped with each worker's own"
                " gradient, which the script had written over that of a backward pass; call its zero_grad() between"
                " the other optimizer's step and the assignment, or make the gradient a term of the loss"
            )


def _take_norm(terms: list[torch.Tensor]) -> float:
    norm = read_norm(terms) if terms else UNMEASURED
    terms.clear()
    return norm
