"""The id of a text. Trained tables depend on it, so it must never change.

The state starts as the number of UTF-8 bytes times 0x9E3779B97F4A7C15. Each little-endian word of 8 bytes, the last
one padded with zeros, is XORed into the state, which then passes through the finalizer of SplitMix64. The id is the
upper 63 bits. Unlike the hashes of libraries, this one runs on a whole column in a few numpy operations.
"""

from __future__ import annotations

import numpy as np

from hpcps.torch.files.table import Array

__all__ = ["hash_texts"]

_MASKS = np.array([(1 << 8 * num_bytes) - 1 for num_bytes in range(9)], np.uint64)


def hash_texts(data: Array, bounds: Array) -> Array:
    """Return the int64 id of each text ``data[bounds[i] : bounds[i + 1]]``."""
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
    states >>= np.uint64(1)
    ids: Array = states.view(np.int64)
    return ids
