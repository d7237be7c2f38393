"""Compares the ``fields`` of two summaries of samples, which have little-endian float64 numbers by name."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

__all__ = ["differing_fields", "varies"]

_ROUNDING_FRAC = 1e-6
_SPREAD_FRAC = 1e-4


def differing_fields(ours: Mapping[str, bytes], theirs: Mapping[str, bytes]) -> list[str]:
    """Return the names of the fields that both have, with other numbers."""
    return [
        name for name, data in ours.items() if len(data) == len(theirs.get(name, b"")) and _differs(data, theirs[name])
    ]


def varies(data: bytes) -> bool:
    """Whether the numbers of a field differ by more than the rounding of their sums."""
    numbers = np.frombuffer(data, "<f8")
    return bool(np.ptp(numbers) > 1e-12 * abs(numbers[0]))


def _differs(ours: bytes, theirs: bytes) -> bool:
    """Only whole numbers must be exact: the last bits of computed floats depend on the CPU."""
    if ours == theirs:
        return False
    one, other = np.frombuffer(ours, "<f8"), np.frombuffer(theirs, "<f8")
    are_whole = (one == np.floor(one)) & (other == np.floor(other))
    tolerance = np.where(are_whole, 0.0, _SPREAD_FRAC * np.ptp(one) + _ROUNDING_FRAC * np.abs(one))
    return bool((np.abs(other - one) > tolerance).any())
