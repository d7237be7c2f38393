"""Refuses a step in which torch has clipped one member's own gradient, and on other members the group's.

A write through ``.data`` that changes no value leaves no trace, so that member takes its new gradient for the old one
and lets torch clip it unreduced. The summary shows this: it names a gradient whose clipping made another member reduce.

A correct script looks similar if all members clip the old gradient, and one of them clips the new one to log its norm.
It passes because three things hold: that member has clipped the old gradient at least as often as the others, they have
overwritten it since, and it leaves the group's gradient as it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.discarded import is_discarded
from hpcps.torch.gradient.exposed import readable
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.step.gradient_record import GradientRecord
from hpcps.worker.columns import Fields

__all__ = ["MissedWriteCheck"]

_NO_WRITE = -1


class MissedWriteCheck(GradientHooks):
    """What torch has clipped on one worker since the last step. Gradients are named by their parameter's index."""

    def __init__(self, gradients: GroupGradients) -> None:
        self._gradients = gradients
        self._num_unreduced: Counter[int] = Counter()
        """How often torch has clipped each gradient without starting a reduction."""
        self._clipping: Collection[int] = ()
        """The gradients that it is clipping that way now."""
        self._after_clip: dict[int, GradientRecord] = {}
        self._overwritten: set[int] = set()
        """The gradients that the script has written through ``.data`` after their last such clipping."""
        self._data_write = _NO_WRITE
        """If clipping starts the next reduction, a clipped gradient that was written through ``.data``."""
        self._num_clips_before = 0
        """How often torch had clipped that gradient without starting a reduction."""
        self._reduced: dict[int, GradientRecord] = {}
        """The group's gradient, if this member clips it and another has clipped only before its write."""
        self._has_missed_write = False
        gradients.hooks.append(self)

    def clip_unreduced(self, indices: Collection[int], *, measures: bool) -> None:
        """Record that torch clips these gradients as they are. Only with ``measures`` can a later write be seen."""
        self._num_unreduced.update(indices)
        self._clipping = indices if measures else ()
        for index in indices:
            self._after_clip.pop(index, None)

    def clip_reduced(self, indices: Collection[int], *, written_to_data: Collection[int]) -> None:
        """Record that a reduction starts because torch clips these gradients."""
        self._data_write = min(written_to_data, default=_NO_WRITE)
        self._num_clips_before = self._num_unreduced[self._data_write]
        self._overwritten.difference_update(indices)
        for index in indices:
            del self._num_unreduced[index]

    def after_clip(self) -> None:
        """Measure what torch has clipped."""
        self._after_clip |= self._record(self._clipping)
        self._clipping = ()

    def before_assigned(self) -> None:
        """Find the clipped gradients that the script has overwritten, before the reduction takes them."""
        for index, gradient in self._held(self._after_clip).items():
            record = self._after_clip[index]
            if not record.has_new_version(gradient) and record.has_new_values(gradient):
                self._overwritten.add(index)

    def facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        return {
            "data_write": self._data_write,
            "num_clips_before": self._num_clips_before,
            "overwrote_clipped": self._data_write == _NO_WRITE and bool(self._overwritten),
        }

    def after_reduce(self) -> None:
        state = self._gradients.state
        facts = state.last.facts
        writes = zip(facts["data_write"].tolist(), facts["num_clips_before"].tolist(), strict=True)
        is_own = self._gradients.is_assigned and state.gradient.computed
        self._has_missed_write = is_own and any(self._has_missed(int(index), int(count)) for index, count in writes)
        clips_alone = self._data_write != _NO_WRITE and any(facts["overwrote_clipped"].tolist())
        self.forget()
        if clips_alone:
            self._reduced = self._record(range(len(self._gradients.reducer.params)))

    def before_update(self) -> None:
        """Run before an optimizer clips or applies the group's gradient, which it does on all members."""
        held = self._held(self._reduced)
        self._has_missed_write |= any(self._reduced[index].has_new_values(each) for index, each in held.items())
        self._reduced.clear()

    def forget(self) -> None:
        """Forget the clipping so far, which says nothing about a later step or the members of another group."""
        self._num_unreduced.clear()
        self._after_clip.clear()
        self._overwritten.clear()
        self._data_write = _NO_WRITE
        self._reduced.clear()

    def check_step(self, rank: int) -> None:
        """Raise `DataError` if torch may have clipped different gradients on the members."""
        self.before_update()
        if self._has_missed_write:
            raise DataError(
                f"cannot step at rank {rank}: torch has clipped one worker's own gradient and, on other workers, the"
                " group's, as after a write to p.grad.data that changes no value; write p.grad = gradient, or call"
                " optimizer.clip_grad_norm_"
            )

    def _has_missed(self, index: int, num_clips_before: int) -> bool:
        """Whether this member may have clipped its own values of a gradient that made another member reduce."""
        num_clips = self._num_unreduced[index]
        return num_clips > 0 and (num_clips > num_clips_before or index not in self._overwritten)

    def _record(self, indices: Collection[int]) -> dict[int, GradientRecord]:
        return {index: GradientRecord(each) for index, each in self._held(indices).items()}

    def _held(self, indices: Collection[int]) -> dict[int, torch.Tensor]:
        gradients = {index: self._gradients.reducer.params[index].grad for index in indices}
        return {index: readable(each) for index, each in gradients.items() if not (each is None or is_discarded(each))}
