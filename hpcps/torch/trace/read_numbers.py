"""Recognizes a number that the script has read from a tensor when it comes back as the argument of an operator.

Only its value shows that. A logged accuracy is often 0.5 or the inverse of the batch size, so for such a round value
the match may be chance. It is none if the script has also used the number without reading it first.
"""

from __future__ import annotations

import math

from hpcps.torch.trace.sample_labels import SHARED, Label

__all__ = ["ReadNumbers"]

_DIGITS = 9
_ROUND_DIGITS = 4


class ReadNumbers:
    """The fractions that one trace has seen read. Whole numbers equal a constant too often.

    Attributes:
        has_round_match: a match may have been chance; the owner may reset it.
    """

    def __init__(self) -> None:
        self.has_round_match = False
        self._exact: dict[float, Label] = {}
        self._round: dict[float, Label] = {}
        self._constants: set[float] = set()

    def add(self, value: object, label: Label) -> None:
        """Record a value that the script has read from a tensor with this label."""
        if not isinstance(value, float) or value.is_integer() or not math.isfinite(value):
            return
        if not (_is_round(value) or _is_round(1 / value)):
            self._exact[value] = self._exact[round(value, _DIGITS)] = label
        elif round(value, _DIGITS) not in self._constants:
            self._round[round(value, _DIGITS)] = label

    def begin_backward(self) -> None:
        """Forget the round values, so that the next batch shows which of them are constants."""
        self._round.clear()

    def label(self, number: float) -> Label:
        """Return the label of the tensor from which the script has read a number, or its inverse."""
        inverse = round(1 / number, _DIGITS) if number else 0.0
        if found := self._exact.get(number) or self._exact.get(inverse):
            return found
        if found := self._round.get(round(number, _DIGITS)) or self._round.get(inverse):
            self.has_round_match |= found.kind is not SHARED.kind
            return found
        self._constants |= {round(number, _DIGITS), inverse}
        return SHARED


def _is_round(value: float) -> bool:
    return round(value, _ROUND_DIGITS) == round(value, _DIGITS) != 0
