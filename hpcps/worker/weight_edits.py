"""Weights that a script changes by itself: clamped, loaded, averaged. Servers hold the values, so they must hear of it.

Weights may change behind torch's back, as by ``p.data.clamp_()``, so a checksum tells, which costs less than a copy: of
all values, or in most steps of some that are spread over every tensor.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from hpcps.core.plan import Shard
from hpcps.kernels import checksum
from hpcps.worker.client import Array

__all__ = ["WeightEdits"]

_WHOLE_STEPS = 16
"""All values are looked at in so many first steps, then once in so many; after the first change in every step."""
_NUM_SAMPLED, _LEAST_SAMPLED = 256, 4
"""Values of a shard that are looked at in the other steps, and of each tensor in it."""


class WeightEdits:
    """Finds the shards whose values are not those that the servers gave.

    Args:
        shards: all of them, by key.
        values: of every shard, likewise.
    """

    def __init__(self, shards: Sequence[Shard], values: Sequence[Array]) -> None:
        self._values = values
        self._places = [_spread(shard) for shard in shards]
        self._sums: dict[int, int] = {}
        """Of the values that came, by key."""
        self._num_notes = 0
        self._whole = True
        """The sums are of all values, not of some."""
        self._found = False

    def note(self, keys: Iterable[int], *, whole: bool = False) -> None:
        """The model holds what the servers have; look after these shards until the next time.

        Args:
            keys: the shards.
            whole: look at all values, also if it is not time to.
        """
        self._whole = whole or self._found or self._num_notes <= _WHOLE_STEPS or self._num_notes % _WHOLE_STEPS == 0
        self._sums = {key: self._sum(key) for key in keys}
        self._num_notes += 1

    def find(self) -> list[int]:
        """Keys of the shards that the script changed since; all, where a few values tell that it changed any."""
        changed = [key for key, before in self._sums.items() if self._sum(key) != before]
        self._found |= bool(changed)
        return changed if self._whole or not changed else list(self._sums)

    def _sum(self, key: int) -> int:
        values = self._values[key]
        return checksum((values if self._whole else values[self._places[key]]).view(np.uint8))


def _spread(shard: Shard) -> Array:
    """Places in a shard, evenly over each tensor in it, its first and last value among them."""
    most = max(_LEAST_SAMPLED, _NUM_SAMPLED // len(shard.pieces))
    ranges = [(piece.offset, piece.offset + piece.numel - 1, min(piece.numel, most)) for piece in shard.pieces]
    return np.concatenate([np.linspace(first, last, num, dtype=np.int64) for first, last, num in ranges])
