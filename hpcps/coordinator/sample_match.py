"""Decides whether two workers hold the same samples, from one number per sample and field.

Equal numbers settle it. Different ones may come from augmentation with a generator of the worker's own. That is
accepted if there is evidence for it: a field that tells samples apart agrees, or the differences are small beside those
between neighboring samples. It is never accepted for a field that is shifted one way, or that had long agreed.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

__all__ = ["Match", "SampleMatch"]

_FIRST_WINDOW = 32
_MAX_WINDOW = 512
"""Samples per verdict. Windows double, so that the first verdict is early, and chance does not end a long job."""
_SETTLED_SAMPLES = 256
"""A field that has agreed in this many samples is not augmented."""
_MIN_SHIFT_SAMPLES = 16
_SHIFT_FRAC = 0.8
"""Mean difference over its root mean square. Of 16 samples with Gaussian noise, one set in 10,000 reaches this."""
_NOISE_FRAC = 0.2
"""Squared differences between workers over those between neighbors, which is 1 for unrelated samples."""


class Match(enum.Enum):
    """A verdict."""

    SAME = enum.auto()
    AUGMENTED = enum.auto()
    DIFFERENT = enum.auto()


@dataclass(slots=True)
class _Field:
    """The history of a field, and its sums over the current window."""

    num_agreed: int = 0
    differs: bool = False
    varies: bool = False
    last: float | None = None
    gaps: float = 0.0
    squared_gaps: float = 0.0
    squared_steps: float = 0.0

    def add(self, ours: Sequence[float], theirs: Sequence[float]) -> None:
        rounding = 1e-4 * (max(ours) - min(ours))  # the last bits of computed floats depend on the CPU
        for one, other in zip(ours, theirs, strict=False):
            gap = other - one
            step = 0.0 if self.last is None else one - self.last
            tolerance = 0.0 if one.is_integer() and other.is_integer() else rounding + 1e-6 * abs(one)
            self.differs |= abs(gap) > tolerance
            self.varies |= abs(step) > tolerance
            self.num_agreed += not self.differs
            self.last = one
            self.gaps += gap
            self.squared_gaps += gap * gap
            self.squared_steps += step * step


class SampleMatch:
    """The comparison of one pass on two workers."""

    def __init__(self) -> None:
        self._fields: dict[str, _Field] = defaultdict(_Field)
        self._window = _FIRST_WINDOW
        self._size = 0
        self._is_noise = False

    @property
    def differing(self) -> list[str]:
        """The fields that have differed."""
        return [name for name, field in self._fields.items() if field.differs]

    def add(
        self, ours: Mapping[str, Sequence[float]], theirs: Mapping[str, Sequence[float]], *, is_last: bool
    ) -> Match:
        """Compare further samples. The verdict is ``SAME`` while there are too few for another."""
        for name in sorted(ours.keys() & theirs.keys()):
            self._fields[name].add(ours[name], theirs[name])
        self._size += max(map(len, ours.values()), default=0)
        differing = [self._fields[name] for name in self.differing]
        if any(field.num_agreed >= _SETTLED_SAMPLES for field in differing):
            return Match.DIFFERENT
        if self._size < self._window and not is_last:
            return Match.SAME
        verdict = self._judge(differing, is_last=is_last) if differing else Match.SAME
        self._window = min(_MAX_WINDOW, 2 * self._window)
        self._size = 0
        for field in self._fields.values():
            field.gaps = field.squared_gaps = field.squared_steps = 0.0
        return verdict

    def _judge(self, differing: Sequence[_Field], *, is_last: bool) -> Match:
        is_first = self._window == _FIRST_WINDOW
        is_shifted = any(each.gaps**2 > _SHIFT_FRAC**2 * self._size * each.squared_gaps for each in differing)
        if is_shifted and self._size >= (_MIN_SHIFT_SAMPLES if is_first else _FIRST_WINDOW):
            return Match.DIFFERENT
        if is_first or self._size >= _FIRST_WINDOW:
            self._is_noise = (is_first or self._is_noise) and not is_shifted
            limit = _NOISE_FRAC if is_first else 2 * _NOISE_FRAC
            self._is_noise &= any(
                each.squared_gaps < limit * each.squared_steps for each in differing if each.num_agreed < 2
            )
        # A label that has been constant so far may still vary: the samples may be sorted by it. The doubt must end,
        # because a stream may not.
        may_vary = not is_last and self._window < _MAX_WINDOW
        has_anchor = any(not each.differs and (each.varies or may_vary) for each in self._fields.values())
        return Match.AUGMENTED if has_anchor or self._is_noise else Match.DIFFERENT
