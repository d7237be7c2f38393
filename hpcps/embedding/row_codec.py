"""Rows of embedding tables on their way: as they are, in two bytes a number, or in one with a scale for each row.

Ids take four bytes, and eight in tables of more than 2^32 rows.
"""

from __future__ import annotations

import numpy as np

from hpcps import kernels
from hpcps.compression.spec import Codec
from hpcps.kernels import Bytes
from hpcps.kernels.reference.arrays import Floats
from hpcps.kernels.reference.rows import Ids

__all__ = ["codec_of_gradients", "decode_ids", "decode_rows", "encode_ids", "encode_rows", "ids_bytes", "rows_bytes"]

_MOST = 127
_MOST_SHORT = 1 << 32
"""Rows of a table whose ids fit four bytes."""


def codec_of_gradients(codec: Codec) -> Codec:
    """How the gradients travel of rows that have a codec: those of a large batch are below the range of fp16."""
    return Codec.BF16 if codec is Codec.FP16 else codec


def ids_bytes(num_ids: int, num_rows: int) -> int:
    """Bytes of so many ids of a table of ``num_rows``."""
    return num_ids * (4 if num_rows <= _MOST_SHORT else 8)


def encode_ids(ids: Ids, num_rows: int) -> Bytes:
    """The bytes of some ids of a table of ``num_rows``."""
    return (ids.astype(np.uint32) if num_rows <= _MOST_SHORT else ids).view(np.uint8)


def decode_ids(payload: Bytes, num_rows: int) -> Ids:
    """Those ids, in memory of their own."""
    return payload.view(np.uint32 if num_rows <= _MOST_SHORT else np.int64).astype(np.int64)


def rows_bytes(codec: Codec, num_rows: int, dim: int) -> int:
    """Bytes of so many rows, a multiple of 4."""
    if codec is Codec.INT8:
        return 4 * num_rows + -(-num_rows * dim // 4) * 4
    return 4 * num_rows * dim if codec is Codec.NONE else -(-num_rows * dim // 2) * 4


def encode_rows(codec: Codec, rows: Floats, dim: int) -> Bytes:
    """The bytes of some rows, which follow each other in a flat array."""
    if codec is Codec.NONE:
        return rows.view(np.uint8)
    out = np.zeros(rows_bytes(codec, rows.size // dim, dim), np.uint8)
    if codec is not Codec.INT8:
        kernels.encode(codec, rows, out)
        return out
    matrix = rows.reshape(-1, dim)
    scales = np.abs(matrix).max(axis=1, initial=0.0) / np.float32(_MOST)
    with np.errstate(invalid="ignore"):  # a row that is not finite: its scale says so
        digits = np.rint(matrix / np.where(scales > 0, scales, 1)[:, None]).astype(np.int8)
    out[: scales.nbytes] = scales.view(np.uint8)
    out[scales.nbytes :][: digits.size] = digits.reshape(-1).view(np.uint8)
    return out


def decode_rows(codec: Codec, payload: Bytes, num_rows: int, dim: int) -> Floats:
    """The numbers of so many rows, flat; of ``none`` they are the payload's own memory."""
    if codec is Codec.NONE:
        return payload.view(np.float32)
    if codec is Codec.INT8:
        scales = payload[: 4 * num_rows].view(np.float32)
        digits = payload[4 * num_rows :][: num_rows * dim].view(np.int8).reshape(num_rows, dim)
        with np.errstate(invalid="ignore"):
            matrix: Floats = digits * scales[:, None]
        return matrix.reshape(-1)
    out = np.empty(num_rows * dim, np.float32)
    kernels.decode(codec, payload[: 2 * out.size], out)
    return out
