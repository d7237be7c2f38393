"""The numpy form of ``ext/columns.h``. It trusts its arguments, which ``hpcps.kernels.columns`` makes."""

from __future__ import annotations

from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["Array", "hash_texts", "interleave"]

Array: TypeAlias = npt.NDArray[Any]

_MASKS = np.array([(1 << 8 * num_bytes) - 1 for num_bytes in range(9)], np.uint64)


def interleave(sources: list[Array], out: Array, item_bytes: int) -> None:
    """Write the first item of each source, then the second of each, and so on. All arrays are uint8."""
    item = f"u{item_bytes}"
    np.stack([each.view(item) for each in sources], axis=1, out=out.view(item).reshape(-1, len(sources)))


def hash_texts(data: Array, bounds: Array, out: Array) -> None:
    """Write the int64 id of each text between int32 bounds. Trained tables depend on it, so it must never change.

    The state starts as the number of UTF-8 bytes times 0x9E3779B97F4A7C15. Each little-endian word of 8 bytes, the last
    one padded with zeros, is XORed into the state, which then passes through the finalizer of SplitMix64. The id is the
    upper 63 bits.
    """
    padded = np.concatenate([data, np.zeros(8, np.uint8)])
    words: Array = np.ndarray(len(data) + 1, "<u8", padded, strides=(1,))  # the word that starts at each byte
    starts = bounds[:-1].astype(np.int64)
    lengths = bounds[1:] - starts
    states = lengths.view(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for done in range(0, int(lengths.max(initial=0)), 8):
        rows = np.flatnonzero(lengths > done) if done else slice(None)
        mixed = words[done:][starts[rows]]
        mixed &= _MASKS.take(lengths[rows] - done, mode="clip")
        mixed ^= states[rows]
        mixed ^= mixed >> np.uint64(30)
        mixed *= np.uint64(0xBF58476D1CE4E5B9)
        mixed ^= mixed >> np.uint64(27)
        mixed *= np.uint64(0x94D049BB133111EB)
        mixed ^= mixed >> np.uint64(31)
        states[rows] = mixed
    out[:] = states >> np.uint64(1)
