"""The built-in codecs in single-threaded numpy; ``cuda_src/elements.h`` and ``ext/codec.h`` specify them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any

import numpy as np
import numpy.typing as npt

from hpcps.kernels.reference.arrays import Bytes, Floats, RealArray
from hpcps.kernels.reference.dense import BLOCK, ENCODERS, int8_scales, num_blocks, read_int8, read_term
from hpcps.kernels.reference.topk import decode_topk, encode_topk, topk_error

__all__ = ["NAMES", "payload_bytes", "decode", "decode_accumulate", "encode", "num_threads", "set_num_threads"]

NAMES = ("none", "fp32", "fp16", "bf16", "int8", "onebit", "topk")
"""Indexed by wire number (`hpcps.core.codecs.Codec`)."""
_NONE, _FP32, _FP16, _BF16, _INT8, _ONEBIT, _TOPK = range(len(NAMES))
_CHUNK_ELEMS = 1 << 14
"""Elements per pass: whole blocks, and few enough that temporaries stay in the L2 cache."""


def encode(
    codec: int, x: RealArray, out: Bytes, *, residual: RealArray | None = None, keep: int = 0
) -> tuple[int, int]:
    """Encode ``x + residual`` and store the encoding error in the residual.

    The residual never becomes non-finite: where the sum, or its int8 or onebit block, is not finite, the residual
    keeps its value (or becomes 0 if that was not finite either).

    Args:
        codec: wire number of a member of `hpcps.core.codecs.Codec`.
        x: float32; none and fp32 also accept float64.
        out: receives the payload; at least `hpcps.core.codecs.CodecSpec.wire_bytes` long.
        residual: same dtype and length as x, updated in place; None for no error feedback.
        keep: for topk only, 1 to the length of x. Exactly this many elements are sent, or all nonzero ones if there
            are fewer: the largest magnitudes, with ties broken by index.

    Returns: the payload size in bytes, and the number of non-finite elements in the sum.

    Raises:
        TypeError: wrong array type.
        ValueError: unknown codec, mismatched lengths, or overlapping or misaligned memory.
    """
    with np.errstate(all="ignore"):
        if codec == _TOPK:
            return encode_topk(x, out, residual, keep)
        num_not_finite = 0
        for begin in range(0, x.size, _CHUNK_ELEMS):
            v = x[begin : begin + _CHUNK_ELEMS]
            if residual is not None:
                v = v + residual[begin : begin + _CHUNK_ELEMS]
            decoded = ENCODERS[codec](v, out, begin, x.size)
            num_not_finite += v.size - int(np.count_nonzero(np.isfinite(v)))
            if residual is not None:
                _store_residual(residual[begin : begin + v.size], v - decoded)
    return payload_bytes(codec, x.size, x.itemsize), num_not_finite


def _store_residual(residual: RealArray, error: RealArray) -> None:
    """Store the encoding error. Where it is not finite, keep the old residual, or 0 if that is not finite either."""
    lost = ~np.isfinite(error)
    if lost.any():
        old = residual[lost]
        error[lost] = np.where(np.isfinite(old), old, 0)
    residual[:] = error


def decode(codec: int, payload: Bytes, out: RealArray) -> None:
    """Decode a payload into ``out``.

    Args:
        codec: the payload's codec.
        payload: exactly the payload's bytes.
        out: the result, as long as the encoded array; float32, the encoded dtype for none, or either dtype for
            fp32.

    Raises:
        TypeError: the codec cannot hold float64.
        ValueError: the payload is invalid for this length.
    """
    _check_payload(payload, "decode payload", codec, out)
    if codec == _NONE or (codec == _FP32 and out.dtype == np.float32):
        out.view(np.uint8)[:] = payload  # multiplying by 1 would change the bits of some NaNs
        return
    with np.errstate(all="ignore"):
        _accumulate(out, [payload], [codec], [out.dtype.type(1)], True)


def decode_accumulate(
    acc: RealArray, payloads: list[Any], codecs: Sequence[int], weights: Sequence[float], *, assign: bool = False
) -> None:
    """Compute ``acc += sum of weights[i] * decoded(payloads[i])`` in order, in one pass over memory.

    Weights are first rounded to acc's dtype; product and sum are rounded separately. Consecutive int8 payloads with
    equal weights are first summed as integers in the blocks where their scales are equal.

    Args:
        acc: updated in place; float32, or float64 for none and fp32.
        payloads: one or more payloads; each encodes as many elements as acc has.
        codecs: one per payload.
        weights: one per payload.
        assign: overwrite acc instead of adding to it.

    Raises:
        TypeError: wrong array type.
        ValueError: the lists differ in length, a payload is invalid (the message says which and why), or memory is
            overlapping or misaligned. acc is unchanged.
    """
    for index, (codec, payload) in enumerate(zip(codecs, payloads, strict=True)):
        _check_payload(payload, f"decode_accumulate payloads[{index}]", codec, acc)
    with np.errstate(all="ignore"):
        _accumulate(acc, payloads, codecs, [acc.dtype.type(weight) for weight in weights], assign)


def _accumulate(acc: RealArray, payloads: list[Bytes], codecs: Sequence[int], weights: list[Any], assign: bool) -> None:
    terms = list(zip(codecs, payloads, weights, strict=True))
    for sparse, group in groupby(terms, lambda term: term[0] == _TOPK):
        if sparse:
            for _, payload, weight in group:
                _add_sparse(acc, payload, weight, assign)
                assign = False
        else:
            _add_dense(acc, list(group), assign)
            assign = False


def _add_sparse(acc: Floats, payload: Bytes, weight: np.float32, assign: bool) -> None:
    index, value = decode_topk(payload)
    if assign:
        acc.fill(0)
        acc[index] = value * weight
    else:
        acc[index] += value * weight


def _add_dense(acc: RealArray, terms: list[tuple[int, Bytes, Any]], assign: bool) -> None:
    # int8 payloads with bit-equal weights are summed as integers where their scales are equal
    keys = [weight.tobytes() if codec == _INT8 else index for index, (codec, _, weight) in enumerate(terms)]
    runs = [[term for _, term in run] for _, run in groupby(zip(keys, terms, strict=True), lambda each: each[0])]
    for begin in range(0, acc.size, _CHUNK_ELEMS):
        part = acc[begin : begin + _CHUNK_ELEMS]
        stop = begin + part.size
        if assign:
            part.fill(-0.0)  # -0 + x is x, also for x = +0 and x = -0
        for run in runs:
            codec, payload, weight = run[0]
            if codec == _INT8:
                _add_int8(part, (read_int8(each, begin, stop, acc.size) for _, each, _ in run), weight)
            else:
                part += read_term(codec, payload, begin, stop, acc.size, weight)


def _add_int8(part: Floats, payloads: Iterator[tuple[Bytes, npt.NDArray[np.int32]]], weight: np.float32) -> None:
    """Add a run of int8 payloads; in each block, consecutive ones with equal scales are summed as integers first."""
    scale, total = next(payloads)
    for next_scale, elements in payloads:
        changed = scale != next_scale
        if changed.any():
            there = np.repeat(changed, BLOCK)[: part.size]
            part[there] += _int8_term(scale, total, weight, part.size)[there]
            total[changed] = 0
            scale = next_scale
        total += elements
    part += _int8_term(scale, total, weight, part.size)


def _int8_term(scale: Bytes, total: npt.NDArray[np.int32], weight: np.float32, numel: int) -> Floats:
    factor = int8_scales(scale) * weight
    return (total.astype(np.float32) * factor[:, None]).reshape(-1)[:numel]


def payload_bytes(codec: int, numel: int, itemsize: int) -> int:
    """Return the payload size of a dense codec."""
    blocks = num_blocks(numel)
    return (itemsize * numel, 4 * numel, 2 * numel, 2 * numel, blocks + numel, 4 * blocks + -(-numel // 8))[codec]


def _check_payload(payload: Bytes, what: str, codec: int, written: RealArray) -> None:
    if not 0 <= codec < len(NAMES):
        raise ValueError(
            f"cannot {what}: unknown codec {int(codec)}, need 0 to {len(NAMES) - 1}; see hpcps.core.codecs.Codec"
        )
    if written.dtype == np.float64 and codec not in (_NONE, _FP32):
        raise TypeError(f"cannot {what}: dtype float64, codec {NAMES[codec]} needs float32; convert it first")
    if codec == _TOPK:
        problem = topk_error(payload, written.size)
    else:
        need = payload_bytes(codec, written.size, written.itemsize)
        problem = f"{NAMES[codec]} payload of {payload.size} bytes, need {need} for {written.size} elements"
        problem = "" if payload.size == need else problem
    if problem:
        raise ValueError(f"cannot {what}: {problem}; the payload is damaged or of another array")


def set_num_threads(number: int) -> None:
    """Set the maximum threads per codec call. Results do not depend on it, and the numpy kernels always use one.

    Raises:
        ValueError: the number is below 1 or above 4096.
    """


def num_threads() -> int:
    """Return the maximum threads per codec call: initially the size of the CPU affinity mask, or 1 in numpy."""
    return 1
