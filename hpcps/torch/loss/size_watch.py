"""Finds out, in the first uneven batches, whether a Python number inside a loss follows the local batch size.

The trace replaces such a number where it can (``torch/trace/pins.py``), which keeps the gradient right. A number that
it could not replace is found here, before the backward pass.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Set

from hpcps.torch.trace.number_flow import Number
from hpcps.torch.trace.pins import LocalSize, Pins
from hpcps.torch.trace.sample_flow import SampleFlow

__all__ = ["SizeWatch"]

_NUM_WATCHED = 2
"""Uneven batches that are traced. The second shows what was computed between the two."""


class SizeWatch:
    """The numbers of one worker's loss, from its first check on.

    Attributes:
        pins: for the traces.
        known: the magnitudes of all numbers of that check.
    """

    def __init__(self) -> None:
        self.pins = Pins()
        self.known: set[float] = set()
        self._in_loss: set[Number] = set()
        self._early: set[tuple[int, int]] = set()
        self._num_watched = 0
        self._has_missed_early = False

    @property
    def waits_for_early(self) -> bool:
        """Whether the trace must already run when the script gets an uneven batch, and not only from its forward on."""
        return bool(self._early and self.pins.upcoming) and self._num_watched < _NUM_WATCHED and self.pins.site is None

    @property
    def has_failed(self) -> bool:
        """Whether a number follows the size, and an operator has used it without being traced or replaced."""
        return self.pins.has_failed or (self._has_missed_early and self.pins.site is not None)

    def add(self, numbers: Iterable[Number]) -> None:
        """Record the numbers behind a loss of the first check."""
        self._in_loss.update(each for each in numbers if not each.is_visible)

    def learn(self, flow: SampleFlow, *, size: int) -> None:
        """End the first check. Only what two batches have used is a constant: a schedule may change in any ratio."""
        self.known = {each.value for each in flow.numbers.batches}
        self.pins.equal_size = size
        for each in self._in_loss:
            if each.value and len(flow.numbers.batches[each]) > 1:
                self.pins.constants.setdefault(each[:2], set()).add(each.value)
                self._early.update([each[:2]] if each in flow.early else ())

    def expect(self, split: LocalSize) -> None:
        """Record that an uneven batch has been drawn. Any thread may call it."""
        if self._is_open(split):
            self.pins.upcoming |= {split}

    def begin_batch(self, split: LocalSize | None, *, is_traced: bool) -> bool:
        """Return whether a new batch must be traced; ``split`` is None for equal sizes."""
        is_watched = split is not None and self._is_open(split)
        self.pins.current = split if is_watched else None
        if split is not None and is_watched and self._early:
            self._has_missed_early |= not is_traced or split.size == self.pins.equal_size
        self._num_watched += is_watched
        if self._num_watched >= _NUM_WATCHED and not is_watched and self.pins.site is None:
            self.pins.upcoming = frozenset()
        return is_watched or self.waits_for_early

    def unpinned(self, numbers: Set[Number]) -> Number | None:
        """Return one of the numbers behind the current loss that has followed the size, if there is one."""
        split = self.pins.current
        if split is None:
            return None
        ratio = split.size / self.pins.equal_size
        # The other size may also have changed the operators around a number, and with them its place.
        lost = set().union(*self.pins.constants.values()) - {each.value for each in numbers} - {1}
        moved = [old * each for old in lost for each in (ratio, 1 / ratio)]
        for each in sorted(each for each in numbers if not each.is_visible):
            has_moved = each.value not in self.known and any(math.isclose(each.value, old) for old in moved)
            if has_moved or self.pins.power(each[:2], each.value, split):
                return each
        return None

    def _is_open(self, split: LocalSize) -> bool:
        if split.size_ratio == 1 or not self.pins.constants:
            return False
        return self.pins.site is not None or (split.size != self.pins.equal_size and self._num_watched < _NUM_WATCHED)
