"""Reads and compares the numbers in the ``fields`` of a `SampleSketch`."""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence

__all__ = ["count_differences", "unpack_numbers", "varies"]

_ROUNDING_FRAC = 1e-6


def unpack_numbers(fields: Mapping[str, bytes]) -> dict[str, tuple[float, ...]]:
    """Return the numbers of each field."""
    return {name: struct.unpack(f"<{len(data) // 8}d", data) for name, data in fields.items()}


def count_differences(ours: Sequence[float], theirs: Sequence[float]) -> int:
    """Count the unequal pairs. Only whole numbers must be exact: the last bits of computed floats depend on the CPU."""
    if ours == theirs:
        return 0
    spread = 1e-4 * (max(ours) - min(ours))
    return sum(
        abs(other - one) > (0.0 if one.is_integer() and other.is_integer() else spread + _ROUNDING_FRAC * abs(one))
        for one, other in zip(ours, theirs, strict=True)
    )


def varies(numbers: Sequence[float]) -> bool:
    """Whether some numbers differ by more than the rounding of their sums."""
    return max(numbers) - min(numbers) > 1e-12 * abs(numbers[0])
