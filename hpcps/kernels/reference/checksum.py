"""The checksum in numpy."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["BLOCK_BYTES", "checksum", "checksum_terms", "finish_checksum"]

Words: TypeAlias = npt.NDArray[np.uint64]

_CHUNK_ELEMS = 1 << 14
"""Elements per pass, so that temporaries (at most 128 KiB) stay in the L2 cache."""

# The same constants as in ext/checksum.cpp, which specifies the algorithm.
_START = 0xC0AC29B7C97C50DD
_EVEN_START = 0x243F6A8885A308D3
_EVEN_STEP = 0x13198A2E03707345
_ODD_START = 0xA4093822299F31D1
_ODD_STEP = 0x082EFA98EC4E6C89
_MIX_LENGTH = 0x452821E638D01377
_MIX_LAST = 0xBE5466CF34E90C6D
_MASK_64 = (1 << 64) - 1
BLOCK_BYTES = 16
_LOW_HALF = np.uint64(0xFFFFFFFF)
_HALF_BITS = np.uint64(32)


def checksum(data: npt.NDArray[np.uint8]) -> int:
    """Return a non-cryptographic checksum from 0 to 2^63 - 1, which fits an int64 header field.

    The value is the same on every machine and in every implementation; ``ext/checksum.cpp`` defines it.

    Args:
        data: one-dimensional uint8 array of any length and alignment.
    """
    return finish_checksum(checksum_terms(data, 0), data.size)


def checksum_terms(data: npt.NDArray[np.uint8], first_block: int) -> int:
    """Return what bytes that begin at this 16-byte block of a longer input add to its `checksum`."""
    num_blocks, num_tail = divmod(data.size, BLOCK_BYTES)
    whole = data[: num_blocks * BLOCK_BYTES].view("<u8")
    total = 0
    for begin in range(0, num_blocks, _CHUNK_ELEMS):
        total += _sum_blocks(whole[2 * begin : 2 * (begin + _CHUNK_ELEMS)], first_block + begin)
    if num_tail:
        tail = np.zeros(BLOCK_BYTES, dtype=np.uint8)
        tail[:num_tail] = data[-num_tail:]
        total += _sum_blocks(tail.view("<u8"), first_block + num_blocks)
    return total & _MASK_64


def _sum_blocks(words: Words, first_block: int) -> int:
    """Sum of the terms of consecutive blocks, modulo 2^64."""
    index = np.arange(words.size // 2, dtype=np.uint64)
    even = words[0::2] ^ _keys(index, first_block, _EVEN_START, _EVEN_STEP)
    odd = words[1::2] ^ _keys(index, first_block, _ODD_START, _ODD_STEP)
    low = even * odd
    return int((low ^ _high_product(even, odd)).sum(dtype=np.uint64))


def _keys(index: Words, first_block: int, start: int, step: int) -> Words:
    keys: Words = index * np.uint64(step) + np.uint64((start + first_block * step) & _MASK_64)
    return keys


def _high_product(a: Words, b: Words) -> Words:
    """Upper 64 bits of the 128-bit products, from products of 32-bit halves that cannot overflow."""
    a_low = a & _LOW_HALF
    a_high = a >> _HALF_BITS
    b_low = b & _LOW_HALF
    b_high = b >> _HALF_BITS
    middle = a_high * b_low + ((a_low * b_low) >> _HALF_BITS)
    other = a_low * b_high + (middle & _LOW_HALF)
    high: Words = a_high * b_high + (middle >> _HALF_BITS) + (other >> _HALF_BITS)
    return high


def finish_checksum(terms: int, num_bytes: int) -> int:
    """Return the checksum of an input of this length whose `checksum_terms` add up to ``terms``."""
    total = (_START + terms) & _MASK_64
    total ^= (num_bytes * _MIX_LENGTH) & _MASK_64
    total ^= total >> 32
    total = (total * _MIX_LAST) & _MASK_64
    total ^= total >> 29
    total = (total * _MIX_LENGTH) & _MASK_64
    total ^= total >> 32
    return total & (_MASK_64 >> 1)
