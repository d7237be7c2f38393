"""Detects weights that the script modifies itself (clamping, loading, averaging), so the servers can be updated.

Torch does not track writes such as ``p.data.clamp_()``, so this module compares checksums, which are cheaper than a
copy. They cover all values in every step, because a clamp may change a single one, at any time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from hpcps.core.layout import Shard
from hpcps.kernels import checksum
from hpcps.worker.client import Array

__all__ = ["EditComparison", "WeightEdits"]


class WeightEdits:
    """Finds those of some shards whose values differ from the last pulled ones. ``values`` is indexed by key."""

    def __init__(self, shards: Sequence[Shard], values: Sequence[Array]) -> None:
        self._bytes = {shard.key: values[shard.key].view(np.uint8) for shard in shards}
        self._sums: dict[int, int] = {}
        """Checksums of the pulled values, by key."""

    def note(self, keys: Iterable[int]) -> None:
        """Checksum these shards while the model matches the servers."""
        self._sums = {key: checksum(self._bytes[key]) for key in keys if key in self._bytes}

    def find(self) -> list[int]:
        """Return the keys of the shards modified since ``note``."""
        return [key for key, before in self._sums.items() if checksum(self._bytes[key]) != before]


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
