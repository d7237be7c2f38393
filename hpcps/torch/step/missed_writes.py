"""Refuses a step in which torch has clipped one member's own gradient, and on other members the group's.

A write through ``.data`` that changes no value leaves no trace, so that member takes its new gradient for the old one
and lets torch clip it unreduced. The summary shows this: it names a gradient whose clipping made another member reduce.

A correct script looks similar if it clips the old gradient, and one member clips the new one to log its norm. So a
member passes if it has overwritten the gradient after clipping it, unless it has clipped away values and that member
has not. ``reduction_point.py`` then checks what follows the reduction.
"""

from __future__ import annotations

from collections.abc import Collection

import torch

from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.step.gradient_record import GradientRecord, held_gradients
from hpcps.worker.columns import Fields

__all__ = ["MissedWriteCheck"]

_NO_WRITE = -1


class MissedWriteCheck(GradientHooks):
    """What torch has clipped on one worker since the last step. Gradients are named by their parameter's index.

    Attributes:
        has_missed_write: the last reduction may have taken a gradient that torch had clipped only on this member.
    """

    def __init__(self, gradients: GroupGradients) -> None:
        self._gradients = gradients
        self.has_missed_write = False
        self._unreduced: set[int] = set()
        """The gradients that torch has clipped without starting a reduction."""
        self._changed: set[int] = set()
        """Those whose values it has changed."""
        self._overwritten: set[int] = set()
        """Those that the script has written through ``.data`` after their last clipping."""
        self._before_clip: dict[int, GradientRecord] = {}
        """Those that torch is clipping now."""
        self._after_clip: dict[int, GradientRecord] = {}
        self._data_write = _NO_WRITE
        """If clipping starts the next reduction, a clipped gradient that was written through ``.data``."""
        gradients.hooks.append(self)

    def before_clip(self) -> None:
        """Run before any call of torch's clipping helper."""
        self._before_clip = {}

    def clip_unreduced(self, indices: Collection[int], *, measures: bool) -> None:
        """Record that torch clips these gradients as they are. Only with ``measures`` can a later write be seen."""
        self._unreduced.update(indices)
        if measures:
            self._before_clip = {index: GradientRecord(each) for index, each in self._held(indices).items()}

    def clip_reduced(self, indices: Collection[int], *, written_to_data: Collection[int]) -> None:
        """Record that a reduction starts because torch clips these gradients."""
        self._unreduced.difference_update(indices)
        self._data_write = min(written_to_data, default=_NO_WRITE)

    def after_clip(self) -> None:
        """Measure what torch has clipped."""
        for index, gradient in self._held(self._before_clip).items():
            self._after_clip[index] = GradientRecord(gradient)
            if self._before_clip[index].has_new_values(gradient):
                self._changed.add(index)

    def before_assigned(self) -> None:
        """Find the clipped gradients that the script has overwritten, before the reduction takes them."""
        for index, gradient in self._held(self._after_clip).items():
            record = self._after_clip[index]
            if not record.has_new_version(gradient) and record.has_new_values(gradient):
                self._overwritten.add(index)

    def facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        return {"data_write": self._data_write, "changed_by_clip": self._data_write in self._changed}

    def after_reduce(self) -> None:
        state = self._gradients.state
        facts = state.last.facts
        writes = zip(facts["data_write"].tolist(), facts["changed_by_clip"].tolist(), strict=True)
        is_own = self._gradients.is_assigned and state.gradient.computed
        self.has_missed_write = is_own and any(
            index not in self._overwritten or (index in self._changed and not is_changed)
            for index, is_changed in writes
            if index in self._unreduced
        )
        self.forget()

    def forget(self) -> None:
        """Forget the clipping so far, which says nothing about a later step or the members of another group."""
        for each in (self._unreduced, self._changed, self._overwritten, self._before_clip, self._after_clip):
            each.clear()
        self._data_write = _NO_WRITE

    def _held(self, indices: Collection[int]) -> dict[int, torch.Tensor]:
        return held_gradients(self._gradients.reducer.params, indices)
