"""Records what a script does to its parameters outside the optimizer's step, for the pushes of local steps.

    the script                      the tensor's next push
    writes to a tensor              its values, which replace the changes of the groups that have not written
    writes to it in every step      its values, averaged with all groups', also while the writes change nothing
    then to a part of another       the same once: a clamp, or the rounding of SAM, may change it in one group only
    freezes it                      the same once, and then nothing
    freezes it between its steps    its change, as if it were never frozen

A mean of values keeps whatever all groups have in common: loaded weights, the zeros of a mask, the bounds of a clamp.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from hpcps.core.layout import Shard
from hpcps.protocol.messages import Mark

__all__ = ["Assignments"]

_CONSTRAINT_STEPS = 128
"""Steps for which a constraint is assumed to last after it has changed a value."""
_TOGGLE_STEPS = 8
"""A tensor that is trained again so soon, as in a GAN, counts as frozen only after this many steps without training."""


class Assignments:
    """The unpushed writes of one worker, given the shard layout and the indices of the frozen tensors."""

    def __init__(self, shards: Sequence[Shard], frozen: Collection[int]) -> None:
        self._tensors = [[piece.tensor for piece in shard.pieces] for shard in shards]
        self._marks: list[dict[int, Mark]] = [{} for _ in shards]
        """By key and tensor."""
        self._replaced: list[set[int]] = [set() for _ in shards]
        """By key: the tensors of which a write has changed most."""
        self._frozen = set(frozen)
        self._step = 0
        self._trained_at: dict[int, int] = {}
        """The last step in which each frozen or toggled tensor was trained."""
        self._toggled: set[int] = set()
        self._written_at: dict[int, int] = {}
        self._constrained_until: dict[int, int] = {}

    @property
    def has_constraints(self) -> bool:
        """Whether the script has ever written to a tensor in consecutive steps."""
        return bool(self._constrained_until)

    def is_constrained(self, tensor: int) -> bool:
        """Return whether it has recently done so with this tensor."""
        return self._constrained_until.get(tensor, -1) >= self._step

    def end_step(self) -> None:
        """Count a step of the group."""
        self._step += 1
        self._mark(filter(self.is_constrained, self._constrained_until), Mark.VALUES)

    def record(self, written: Collection[int], frozen: Collection[int], *, replaced: Collection[int]) -> None:
        """Record the tensors written since the last call, all that are frozen now, and the mostly ``replaced`` ones."""
        for known in self._replaced:
            known.update(each for each in replaced if not self.is_constrained(each))
        self.note_trained((self._frozen | self._toggled).difference(frozen))
        frozen = {each for each in frozen if not (each in self._toggled and self._is_recent(each))}
        self._trained_at |= dict.fromkeys(frozen - self._frozen - self._toggled, self._step)
        for tensor in written:
            if self._written_at.get(tensor) == self._step - 1 or self.is_constrained(tensor):
                self._constrained_until[tensor] = self._step + _CONSTRAINT_STEPS
            self._written_at[tensor] = self._step
        self._mark({*written, *(set(frozen) - self._frozen)}, Mark.VALUES)
        self._mark((each for each in written if not self.is_constrained(each)), Mark.REPLACES)
        self._frozen = set(frozen)

    def note_trained(self, tensors: Collection[int]) -> None:
        """Record that tensors need gradients again, or that an optimizer has moved them although they do not."""
        self._toggled.update(filter(self._is_recent, tensors))
        self._trained_at |= dict.fromkeys(tensors, self._step)
        self._frozen.difference_update(tensors)

    def assigned(self, key: int) -> Collection[int]:
        """Return the tensors whose values the next push of a shard carries."""
        return self._marks[key].keys()

    def take(self, key: int) -> list[Mark]:
        """Return the marks of a shard's pieces for a push, and forget its writes."""
        marks = self._marks[key]
        if any(map(self.is_constrained, self._constrained_until)):
            marks |= dict.fromkeys(marks.keys() - self._replaced[key], Mark.VALUES)
        self._marks[key] = {}
        self._replaced[key].clear()
        return [marks.get(each, Mark(0) if each in self._frozen else Mark.TRAINED) for each in self._tensors[key]]

    def _is_recent(self, tensor: int) -> bool:
        return self._step - self._trained_at.get(tensor, 0) <= _TOGGLE_STEPS

    def _mark(self, tensors: Iterable[int], mark: Mark) -> None:
        if chosen := set(tensors):
            for held, marks in zip(self._tensors, self._marks, strict=True):
                marks.update({each: marks.get(each, mark) | mark for each in chosen.intersection(held)})
