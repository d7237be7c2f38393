"""The wire format of embedding rows: float32, 16-bit floats, or int8 with one scale per row.

Ids take four bytes, or eight in tables of more than 2^32 rows.
"""

from __future__ import annotations

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.kernels import Bytes
from hpcps.kernels.reference.arrays import Floats
from hpcps.kernels.reference.rows import Ids

__all__ = ["gradient_codec", "decode_ids", "decode_rows", "encode_ids", "encode_rows", "ids_bytes", "rows_bytes"]

_INT8_MAX = 127
_MAX_UINT32_ROWS = 1 << 32
"""The largest table whose ids fit in four bytes."""


def gradient_codec(codec: Codec) -> Codec:
    """The codec for the gradients of rows that use ``codec``. The gradients of a large batch underflow fp16."""
    return Codec.BF16 if codec is Codec.FP16 else codec


def ids_bytes(num_ids: int, num_rows: int) -> int:
    """The encoded size of ``num_ids`` ids of a table of ``num_rows``."""
    return num_ids * (4 if num_rows <= _MAX_UINT32_ROWS else 8)


def encode_ids(ids: Ids, num_rows: int) -> Bytes:
    """Encode ids of a table of ``num_rows``."""
    return (ids.astype(np.uint32) if num_rows <= _MAX_UINT32_ROWS else ids).view(np.uint8)


def decode_ids(payload: Bytes, num_rows: int) -> Ids:
    """Decode ids into a new array."""
    return payload.view(np.uint32 if num_rows <= _MAX_UINT32_ROWS else np.int64).astype(np.int64)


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
