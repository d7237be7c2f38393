"""The wire format of embedding rows: float32, 16-bit floats, or int8 with one scale per row."""

from __future__ import annotations

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.kernels import Bytes
from hpcps.kernels.reference.arrays import Floats

__all__ = ["decode_rows", "encode_rows", "gradient_codec", "rows_bytes"]

_INT8_MAX = 127


def gradient_codec(codec: Codec) -> Codec:
    """The codec for the gradients of rows that use ``codec``. The gradients of a large batch underflow fp16."""
    return Codec.BF16 if codec is Codec.FP16 else codec


def rows_bytes(codec: Codec, num_rows: int, dim: int) -> int:
    """The encoded size of ``num_rows`` rows, a multiple of 4."""
    if codec is Codec.INT8:
        return 4 * num_rows + -(-num_rows * dim // 4) * 4
    return 4 * num_rows * dim if codec is Codec.NONE else -(-num_rows * dim // 2) * 4


def encode_rows(codec: Codec, rows: Floats, dim: int) -> Bytes:
    """Encode the rows of a flattened matrix."""
    if codec is Codec.NONE:
        return rows.view(np.uint8)
    out = np.zeros(rows_bytes(codec, rows.size // dim, dim), np.uint8)
    if codec is not Codec.INT8:
        dispatch.encode(codec, rows, out)
        return out
    matrix = rows.reshape(-1, dim)
    scales = np.abs(matrix).max(axis=1, initial=0.0) / np.float32(_INT8_MAX)
    with np.errstate(invalid="ignore"):  # a non-finite row gets a non-finite scale
        quantized = np.rint(matrix / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)
    out[: scales.nbytes] = scales.view(np.uint8)
    out[scales.nbytes :][: quantized.size] = quantized.reshape(-1).view(np.uint8)
    return out


def decode_rows(codec: Codec, payload: Bytes, num_rows: int, dim: int) -> Floats:
    """Decode rows into a flat array. Without compression, the result is a view of the payload."""
    if codec is Codec.NONE:
        return payload.view(np.float32)
    if codec is Codec.INT8:
        scales = payload[: 4 * num_rows].view(np.float32)
        quantized = payload[4 * num_rows :][: num_rows * dim].view(np.int8).reshape(num_rows, dim)
        with np.errstate(invalid="ignore"):
            matrix: Floats = quantized * scales[:, None]
        return matrix.reshape(-1)
    out = np.empty(num_rows * dim, np.float32)
    dispatch.decode(codec, payload[: 2 * out.size], out)
    return out
