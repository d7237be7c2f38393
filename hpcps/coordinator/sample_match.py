"""Decides whether two workers hold the same samples, from a few means per batch and field that cover every sample.

Equal numbers settle it. Different ones mean different data, whatever other fields agree, with two exceptions:

- Every difference is noise, which is small beside the differences between neighboring samples.
- The streams were seen to draw different random numbers. As that may also shuffle them, some field must show that the
  samples at the same position belong together.
"""

from __future__ import annotations

import enum
import itertools
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence

from hpcps.protocol.sample_numbers import count_differences, varies

__all__ = ["Match", "SampleMatch"]

_FIRST_WINDOW = 32
_WINDOW = 1024
"""The latest numbers of a field, on which a verdict rests."""
_MIN_CHANGES = 3
"""Consecutive changes of a field. The mean of samples at the border of two sorted classes makes two."""
_SHIFT_FRAC = 0.8
"""Mean difference over its root mean square. Of 16 samples with Gaussian noise, one set in 10,000 reaches this."""
_NOISE_FRAC = 0.2
"""Squared differences between workers over those between neighbors, which is 1 for unrelated samples."""
_MIN_SCORE = 4.5
"""A correlation times the root of its sample size. Unrelated fields reach this about once in 40,000 times."""


class Match(enum.Enum):
    """A verdict."""

    SAME = enum.auto()
    AUGMENTED = enum.auto()
    DIFFERENT = enum.auto()


class _Field:
    """The latest numbers of a field on both workers."""

    def __init__(self) -> None:
        self.differs = False
        self._varies = False
        self._ours: deque[float] = deque(maxlen=_WINDOW)
        self._theirs: deque[float] = deque(maxlen=_WINDOW)

    def add(self, ours: Sequence[float], theirs: Sequence[float]) -> None:
        before = list(itertools.islice(reversed(self._ours), _MIN_CHANGES))[::-1]
        self._ours.extend(ours)
        self._theirs.extend(theirs)
        self.differs = self.differs or count_differences(ours, theirs) > 0
        self._varies = self._varies or (varies(latest := [*before, *ours]) and _tells_neighbors_apart(latest))

    def is_shifted(self) -> bool:
        gaps = sum(self._theirs) - sum(self._ours)
        return abs(gaps) > _SHIFT_FRAC * math.sqrt(len(self._ours)) * math.dist(self._ours, self._theirs)

    def is_close(self, frac: float) -> bool:
        steps = sum((after - before) ** 2 for before, after in itertools.pairwise(self._ours))
        return math.dist(self._ours, self._theirs) ** 2 < frac * steps and not self.is_shifted()

    def is_noise(self, frac: float) -> bool:
        return self.is_close(frac) and 2 * count_differences(self._ours, self._theirs) > len(self._ours)

    def is_related(self, min_score: float) -> bool:
        """Whether it varies, and rises and falls together on both workers."""
        if not (self.differs and self._varies):
            return self._varies
        signs = [[(b > a) - (b < a) for a, b in itertools.pairwise(each)] for each in (self._ours, self._theirs)]
        is_defined = all(len(set(each)) > 1 for each in signs)
        score = statistics.correlation(*signs) * math.sqrt(len(self._ours)) if is_defined else 0.0
        return score > min_score or self.is_close(_NOISE_FRAC)


class SampleMatch:
    """The comparison of one pass on two workers.

    Attributes:
        is_random: their streams draw different random numbers, and are not known to read different files.
    """

    def __init__(self) -> None:
        self.is_random = False
        self._fields: dict[str, _Field] = defaultdict(_Field)
        self._size = 0
        self._due = _FIRST_WINDOW
        self._slack = 1
        """2 once differences have been accepted, so that chance does not end a long job."""

    @property
    def differing(self) -> list[str]:
        """The fields that have differed."""
        return [name for name, field in self._fields.items() if field.differs]

    def add(
        self, ours: Mapping[str, Sequence[float]], theirs: Mapping[str, Sequence[float]], *, is_last: bool
    ) -> Match:
        """Compare further samples. The verdict is ``SAME`` while no other is due."""
        for name in sorted(ours.keys() & theirs.keys()):
            if len(ours[name]) == len(theirs[name]):
                self._fields[name].add(ours[name], theirs[name])
        self._size += max(map(len, ours.values()), default=0)
        if not self.differing or (self._size < self._due and not is_last):
            return Match.SAME
        self._due = self._size + min(self._size, _WINDOW)
        return self._judge(is_final=is_last or self._size >= _WINDOW)

    def leave(self) -> Match:
        """Judge a pass that the script has left. A label that has been constant so far might still have varied."""
        if not self.differing:
            return Match.SAME
        return self._judge(is_final=len(self.differing) == len(self._fields) and self._size >= _FIRST_WINDOW)

    def _judge(self, *, is_final: bool) -> Match:
        differing = [self._fields[name] for name in self.differing]
        if not self.is_random:
            is_accepted = all(each.is_noise(_NOISE_FRAC * self._slack) for each in differing)
        elif self._size >= _FIRST_WINDOW and any(each.is_shifted() for each in differing):
            is_accepted = False
        elif not is_final:
            return Match.AUGMENTED
        else:
            is_accepted = any(each.is_related(_MIN_SCORE / self._slack**2) for each in self._fields.values())
        self._slack = 2
        return Match.AUGMENTED if is_accepted else Match.DIFFERENT


def _tells_neighbors_apart(numbers: Sequence[float]) -> bool:
    """Whether a field turns back at once or keeps changing. Sorted labels do neither, and agree in a split stream."""
    signs = [(b > a) - (b < a) if varies((a, b)) else 0 for a, b in itertools.pairwise(numbers)]
    turns = any(one * other < 0 for one, other in itertools.pairwise(signs))
    return turns or any(changes and len(list(run)) >= _MIN_CHANGES for changes, run in itertools.groupby(signs, bool))
