"""Detects weights that the script modifies itself (clamping, loading, averaging), so the servers can be updated.

Torch does not track writes such as ``p.data.clamp_()``, so this module compares checksums, which are cheaper than a
copy. Most steps check only a sample of values from every tensor.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from hpcps.core.layout import Shard
from hpcps.kernels import checksum
from hpcps.worker.client import Array

__all__ = ["EditComparison", "WeightEdits"]

_FULL_CHECK_STEPS = 16
"""Check all values in this many initial steps, then once per this many; after the first edit, in every step."""
_NUM_SAMPLED, _MIN_SAMPLED = 256, 4
"""Values sampled in the other steps: per shard, and at least per tensor."""


class WeightEdits:
    """Finds the shards whose values differ from those last pulled. ``shards`` and ``values`` are indexed by key."""

    def __init__(self, shards: Sequence[Shard], values: Sequence[Array]) -> None:
        self._values = values
        self._offsets = [_sample_offsets(shard) for shard in shards]
        self._sums: dict[int, int] = {}
        """Checksums of the pulled values, by key."""
        self._num_notes = 0
        self._is_full_check = True
        """Whether the checksums cover all values instead of a sample."""
        self._found = False

    def note(self, keys: Iterable[int], *, whole: bool = False) -> None:
        """Checksum these shards while the model matches the servers. ``whole`` forces a check of all values."""
        self._is_full_check = (
            whole or self._found or self._num_notes <= _FULL_CHECK_STEPS or self._num_notes % _FULL_CHECK_STEPS == 0
        )
        self._sums = {key: self._sum(key) for key in keys}
        self._num_notes += 1

    def add(self, key: int) -> None:
        """Checksum a shard whose values have arrived after the last `note`."""
        self._sums[key] = self._sum(key)

    def find(self) -> list[int]:
        """Return the keys of the shards modified since ``note``; all keys if a sampled check finds any change."""
        changed = [key for key, before in self._sums.items() if self._sum(key) != before]
        self._found |= bool(changed)
        return changed if self._is_full_check or not changed else list(self._sums)

    def _sum(self, key: int) -> int:
        values = self._values[key]
        return checksum((values if self._is_full_check else values[self._offsets[key]]).view(np.uint8))


class EditComparison:
    """Finds out whether the members of a group edit their weights differently, through the summary of the next step.

    A member takes a checksum of all ``values`` only in the first step, when torch has seen an edit, and in every step
    once any member has found one.

    Attributes:
        facts: this member's checksum, or 0, and whether it has found an edit.
    """

    def __init__(self, values: Sequence[Array]) -> None:
        self.facts = [0.0, 0.0]
        self._values = values
        self._is_first = True
        self._has_edits = False
        self._has_differed = False

    def differ(self, rows: Array) -> bool:
        """Return True the first time that the members' ``facts`` show different edits."""
        sums, found = rows.T
        if not found.any():
            return False
        self._has_edits = True
        is_new = not self._has_differed and bool((sums * found).any()) and bool(np.ptp(sums))
        self._has_differed |= is_new
        return is_new

    def note(self, *, is_comparable: bool, is_written: bool, is_found: bool) -> None:
        """Record the weights before a push.

        Args:
            is_comparable: all members began the step with the same weights, and their scripts ran.
            is_written: torch has seen the script write to a parameter.
            is_found: the values that this member watches have changed.
        """
        is_due = is_comparable and not self._has_differed and (self._is_first or self._has_edits or is_written)
        sums = [checksum(each.view(np.uint8)) for each in self._values] if is_due else []
        self.facts = [float(1 + hash(tuple(sums)) % (1 << 52)) if is_due else 0.0, float(is_found)]
        self._is_first = False


def _sample_offsets(shard: Shard) -> Array:
    """Return evenly spaced offsets into each tensor of a shard, including its first and last element."""
    most = max(_MIN_SAMPLED, _NUM_SAMPLED // len(shard.pieces))
    ranges = [(piece.offset, piece.offset + piece.numel - 1, min(piece.numel, most)) for piece in shard.pieces]
    return np.concatenate([np.linspace(first, last, num, dtype=np.int64) for first, last, num in ranges])
