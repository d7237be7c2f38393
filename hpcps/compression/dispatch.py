"""Encode and decode with any registered codec on the host. The signatures are those of `hpcps.kernels.reference`.

Built-in codecs go straight to the kernels. For a codec written in numpy (see `core.codecs`), this module adds error
feedback and appends a status byte to the payload. An input with non-finite elements is sent as the status byte alone:
it decodes to NaN, so a loss scaler still sees the overflow, and it leaves the residual unchanged.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcps import kernels
from hpcps.core.codecs import CODECS, Codec
from hpcps.kernels import Bytes, RealArray

__all__ = ["decode", "decode_accumulate", "encode", "to_builtin"]

_NUM_BUILTIN = len(Codec)
_FINITE = 0
_NOT_FINITE = 1


def is_builtin(codec: int) -> bool:
    """Return whether the kernels implement a codec."""
    return codec < _NUM_BUILTIN


def encode(
    codec: int, x: RealArray, out: Bytes, *, residual: RealArray | None = None, keep: int = 0
) -> tuple[int, int]:
    """Encode ``x + residual`` into ``out`` and store the encoding error in ``residual``.

    Returns: the payload size in bytes, and the number of non-finite elements.
    """
    if is_builtin(codec):
        return kernels.encode(codec, x, out, residual=residual, keep=keep)
    entry = CODECS[Codec(codec)]
    if x.dtype != np.float32:
        raise TypeError(f"cannot encode x: dtype {x.dtype}, codec {entry.name} needs float32; convert it first")
    with np.errstate(all="ignore"):
        values = x if residual is None else x + residual
        num_not_finite = values.size - int(np.count_nonzero(np.isfinite(values)))
        if num_not_finite:
            out[0] = _NOT_FINITE
            return 1, num_not_finite
        payload = importlib.import_module(entry.module).encode(values, keep)
        max_bytes = entry.wire_bytes(x.size, x.itemsize, keep)
        if payload.dtype != np.uint8 or payload.size > max_bytes:
            raise ValueError(
                f"cannot encode x: codec {entry.name} returned {payload.size} elements of {payload.dtype}, need at most"
                f" {max_bytes} of uint8; fix its encode or wire_bytes"
            )
        out[: payload.size] = payload
        out[payload.size] = _FINITE
        if residual is not None:
            error = values - _decode_numpy(codec, out[: payload.size + 1], x.size)
            np.copyto(residual, error, where=np.isfinite(error))
    return payload.size + 1, 0


def decode(codec: int, payload: Bytes, out: RealArray) -> None:
    """Decode a payload into ``out``; raises ValueError if it is no valid encoding of ``out.size`` elements."""
    if is_builtin(codec):
        kernels.decode(codec, payload, out)
    else:
        out[:] = _decode_numpy(codec, payload, out.size)


def decode_accumulate(
    acc: RealArray, payloads: list[Any], codecs: Sequence[int], weights: Sequence[float], *, assign: bool = False
) -> None:
    """Add the weighted, decoded payloads to ``acc`` in order; with ``assign``, overwrite it."""
    payloads, codecs = to_builtin(payloads, codecs, acc.size)
    kernels.decode_accumulate(acc, payloads, codecs, weights, assign=assign)


def to_builtin(payloads: list[Any], codecs: Sequence[int], numel: int) -> tuple[list[Any], Sequence[int]]:
    """Decode the payloads of numpy codecs to fp32, so that the CPU or GPU kernels can sum all of them."""
    if all(map(is_builtin, codecs)):
        return payloads, codecs
    decoded = [
        payload if is_builtin(codec) else _decode_numpy(codec, payload, numel).view(np.uint8)
        for payload, codec in zip(payloads, codecs, strict=True)
    ]
    return decoded, [codec if is_builtin(codec) else Codec.FP32 for codec in codecs]


def _decode_numpy(codec: int, payload: Bytes, numel: int) -> RealArray:
    entry = CODECS[Codec(codec)]
    if payload.size == 1 and payload[0] == _NOT_FINITE:
        return np.full(numel, np.nan, np.float32)
    if payload.size and payload[-1] == _FINITE:
        values = np.ascontiguousarray(importlib.import_module(entry.module).decode(payload[:-1], numel), np.float32)
        if values.shape == (numel,):
            return values
    raise ValueError(
        f"cannot decode payload: {entry.name} payload of {payload.size} bytes does not hold {numel} elements; the"
        " payload is damaged or of another array"
    )
