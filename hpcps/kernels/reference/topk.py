"""Top-k selection and coding in numpy; ``ext/topk.cpp`` specifies both.

The first ``keep`` nonzero elements by descending magnitude, then ascending index, are sent. Inf and NaN have equal
magnitudes above all finite ones. The selection is exact, so it does not depend on the search algorithm.
"""

from __future__ import annotations

import math
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.kernels.reference.arrays import Bytes, Floats
from hpcps.kernels.reference.dense import half_bits, of_half

__all__ = ["header_error", "decode_topk", "encode_topk", "topk_error"]

Indices: TypeAlias = npt.NDArray[np.int64]

_HEADER_BYTES = 16
_GAP_BYTES = 5
_DIGIT_BITS = 7
_DIGIT = 0x7F
_MORE = 0x80
_SMALLEST_EXPONENT = -126
_LARGEST_EXPONENT = 112
_SIZE_BITS = np.uint32(0x7FFFFFFF)
_INFINITY_BITS = np.uint32(0x7F800000)
_CHUNK_ELEMS = 1 << 14
_SAMPLE_ELEMS = 1 << 15
"""Sample size for the threshold estimate; it affects only the speed, not the result."""


def encode_topk(x: Floats, out: Bytes, residual: Floats | None, keep: int) -> tuple[int, int]:
    """Write the payload and update the residual; return the payload size and the non-finite count."""
    threshold = _estimate_threshold(x, residual, keep)
    index, not_finite, old = _add_residual(x, residual, threshold)
    v = x if residual is None else residual  # now holds x + residual
    if index.size < keep and threshold > 1:  # the estimated threshold was too high
        index = np.flatnonzero(v)
    index = _largest(index, v[index], keep)
    sent = v[index]
    exponent = _exponent(sent)
    half = half_bits(sent * _power_of_two(-exponent))
    if residual is not None:
        residual[index] = sent - of_half(half) * _power_of_two(exponent)
        residual[not_finite] = np.where(np.isfinite(old), old, np.float32(0))
    return _write(out, index, half, exponent), not_finite.size


def decode_topk(payload: Bytes) -> tuple[Indices, Floats]:
    """Return the ascending indices and the values in a valid payload."""
    gap_bytes = int(payload[4:8].view("<u4")[0])
    exponent = int(payload[8:12].view("<i4")[0])
    gaps = _read_gaps(payload[_HEADER_BYTES : _HEADER_BYTES + gap_bytes])
    half = payload[_HEADER_BYTES + gap_bytes :].view("<u2")
    return np.cumsum(gaps + 1) - 1, of_half(half) * _power_of_two(exponent)


# --- selection --------------------------------------------------------------------------------------------------------


def _magnitudes(v: Floats) -> npt.NDArray[np.uint32]:
    magnitudes: npt.NDArray[np.uint32] = np.minimum(v.view(np.uint32) & _SIZE_BITS, _INFINITY_BITS)
    return magnitudes


def _estimate_threshold(x: Floats, residual: Floats | None, keep: int) -> int:
    """Estimate from a strided sample a magnitude (as bits, at least 1) that somewhat over ``keep`` elements reach."""
    step = max(1, x.size // _SAMPLE_ELEMS)
    sample = x[::step] if residual is None else x[::step] + residual[::step]
    expected = keep / step
    rank = math.ceil(1.2 * expected + 4 * math.sqrt(expected)) + 8
    if step == 1 or rank >= sample.size:
        return 1
    return max(1, int(np.partition(_magnitudes(np.ascontiguousarray(sample)), sample.size - rank)[sample.size - rank]))


def _add_residual(x: Floats, residual: Floats | None, threshold: int) -> tuple[Indices, Indices, Floats]:
    """Add x to the residual in one pass.

    Returns: the indices whose magnitude reaches the threshold, the non-finite indices, and the old residuals at those.
    """
    reached = [np.empty(0, np.int64)]
    not_finite = [np.empty(0, np.int64)]
    old = [np.empty(0, np.float32)]
    for begin in range(0, x.size, _CHUNK_ELEMS):
        v = x[begin : begin + _CHUNK_ELEMS]
        if residual is not None:
            v = v + residual[begin : begin + _CHUNK_ELEMS]
        index = np.flatnonzero((v.view(np.uint32) & _SIZE_BITS) >= threshold)
        reached.append(index + begin)
        wrong = index[~np.isfinite(v[index])]
        if wrong.size:
            not_finite.append(wrong + begin)
        if residual is not None:
            old.append(residual[wrong + begin])
            residual[begin : begin + v.size] = v
    return np.concatenate(reached), np.concatenate(not_finite), np.concatenate(old)


def _largest(index: Indices, values: Floats, keep: int) -> Indices:
    """Return the indices of the ``keep`` largest magnitudes, breaking ties by index."""
    if index.size <= keep:
        return index
    magnitudes = _magnitudes(values)
    cut = np.partition(magnitudes, magnitudes.size - keep)[magnitudes.size - keep]
    taken = magnitudes > cut
    equal = np.flatnonzero(magnitudes == cut)
    taken[equal[: keep - np.count_nonzero(taken)]] = True
    chosen: Indices = index[taken]
    return chosen


def _exponent(sent: Floats) -> int:
    """Return the exponent that scales the largest finite magnitude into [2^15, 2^16)."""
    magnitudes = _magnitudes(sent)
    largest = int(magnitudes[magnitudes < _INFINITY_BITS].max(initial=0))
    return max(_SMALLEST_EXPONENT, (largest >> 23) - 127 - 15) if largest else 0


def _power_of_two(exponent: int) -> np.float32:
    return np.float32(math.ldexp(1, exponent))


# --- coding -----------------------------------------------------------------------------------------------------------


def _write(out: Bytes, index: Indices, half: npt.NDArray[np.uint16], exponent: int) -> int:
    gaps = np.diff(index, prepend=-1) - 1
    num_digits = np.ones(gaps.size, dtype=np.int64)
    for digit in range(1, _GAP_BYTES):
        num_digits += gaps >> (_DIGIT_BITS * digit) > 0
    ends = np.cumsum(num_digits)
    gap_bytes = int(ends[-1]) if gaps.size else 0
    header = np.array([gaps.size, gap_bytes, exponent, 0], dtype="<i8").astype("<u4")
    out[:_HEADER_BYTES] = header.view(np.uint8)
    coded = out[_HEADER_BYTES : _HEADER_BYTES + gap_bytes]
    starts = ends - num_digits
    for digit in range(int(num_digits.max(initial=0))):
        has = np.flatnonzero(num_digits > digit)
        more = np.where(num_digits[has] > digit + 1, _MORE, 0)
        coded[starts[has] + digit] = (gaps[has] >> (_DIGIT_BITS * digit)) & _DIGIT | more
    num_bytes = _HEADER_BYTES + gap_bytes + half.nbytes
    out[_HEADER_BYTES + gap_bytes : num_bytes] = half.view(np.uint8)
    return num_bytes


def _read_gaps(coded: Bytes) -> Indices:
    """Decode complete index gaps of at most 5 digits each."""
    last = np.flatnonzero(coded < _MORE)
    first = np.concatenate([np.zeros(min(1, last.size), np.int64), last[:-1] + 1])
    num_digits = last - first + 1
    gaps = np.zeros(last.size, dtype=np.int64)
    for digit in range(int(num_digits.max(initial=0))):
        has = np.flatnonzero(num_digits > digit)
        gaps[has] |= (coded[first[has] + digit].astype(np.int64) & _DIGIT) << (_DIGIT_BITS * digit)
    return gaps


def header_error(header: Bytes, num_bytes: int, numel: int) -> str:
    """Return why the header of a payload of ``num_bytes`` is invalid for ``numel`` elements, or an empty string."""
    what = f"topk payload of {num_bytes} bytes"
    if num_bytes < _HEADER_BYTES:
        return f"{what}, need at least {_HEADER_BYTES} for its header"
    count, gap_bytes, _, last = header.view("<u4").tolist()
    exponent = int(header[8:12].view("<i4")[0])
    damaged = f"{what} for {numel} elements is damaged: "
    if last:
        return f"{damaged}its last header word is {last}, need 0"
    if not _SMALLEST_EXPONENT <= exponent <= _LARGEST_EXPONENT:
        return f"{damaged}exponent {exponent}, need {_SMALLEST_EXPONENT} to {_LARGEST_EXPONENT}"
    if count > numel:
        return f"{damaged}{count} values, need at most {numel}"
    need = _HEADER_BYTES + gap_bytes + 2 * count
    if num_bytes != need:
        return f"{what}, need {need} for {count} values in {gap_bytes} gap bytes"
    return ""


def topk_error(payload: Bytes, numel: int) -> str:
    """Return why a payload is invalid for ``numel`` elements, or an empty string."""
    if problem := header_error(payload[:_HEADER_BYTES], payload.size, numel):
        return problem
    count, gap_bytes = payload[:8].view("<u4").tolist()
    coded = payload[_HEADER_BYTES : _HEADER_BYTES + gap_bytes]
    damaged = f"topk payload of {payload.size} bytes for {numel} elements is damaged: "
    last = np.flatnonzero(coded < _MORE)[:count]
    num_digits = np.diff(last, prepend=-1)
    too_long = np.flatnonzero(num_digits > _GAP_BYTES)
    whole = int(too_long[0]) if too_long.size else last.size  # number of leading gaps that are decodable
    gaps = _read_gaps(coded[: int(last[whole - 1]) + 1] if whole else coded[:0])
    elements: npt.NDArray[Any] = np.cumsum(gaps.astype(np.uint64) + np.uint64(1)) - np.uint64(1)
    beyond = np.flatnonzero(elements >= numel)
    if beyond.size:
        return f"{damaged}element {elements[beyond[0]]}, need at most {numel - 1}"
    if whole < count or (int(last[-1]) + 1 if count else 0) != coded.size:
        return f"{damaged}its {coded.size} gap bytes are not {count} gaps"
    return ""
