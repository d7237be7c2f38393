"""Arrays with names as bytes, for what goes from rank to rank.

    | JSON: names, dtypes, shapes | newline | the arrays, each from a multiple of 64 B on |

Every length, name and type is checked before an array is cut out. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.errors import ProtocolError

__all__ = ["Array", "Bytes", "pack_arrays", "packed_bytes", "read_arrays", "unpack_arrays", "write_arrays"]

Array: TypeAlias = npt.NDArray[Any]
Bytes: TypeAlias = npt.NDArray[np.uint8]

_ALIGN_BYTES = 64
_DTYPES = ("float32", "float64", "int32", "int64", "uint8", "bool")


def write_arrays(arrays: Mapping[str, Array]) -> bytes:
    """Arrays and their names in one piece."""
    *names, body = pack_arrays(arrays)
    return json.dumps(names, separators=(",", ":")).encode() + b"\n" + body.tobytes()


def read_arrays(data: bytes) -> dict[str, Array]:
    """Read what `write_arrays` wrote; the arrays are copies.

    Raises:
        ProtocolError: it is something else, or a part of it is missing.
    """
    head, _, body = data.partition(b"\n")
    try:
        names, dtypes, shapes = json.loads(head)
        views = unpack_arrays(names, dtypes, shapes, np.frombuffer(body, np.uint8))
        return {name: np.array(view) for name, view in views.items()}
    except (ValueError, TypeError, RecursionError) as error:
        raise ProtocolError(f"cannot read arrays of {len(data)} bytes: {error}; use one version") from error


def packed_bytes(arrays: Mapping[str, Array]) -> int:
    """Size of the bytes that `pack_arrays` gives."""
    return sum(_padded(array.nbytes) for array in arrays.values())


def pack_arrays(
    arrays: Mapping[str, Array], out: Bytes | None = None
) -> tuple[list[str], list[str], list[list[int]], Bytes]:
    """Names, dtypes and shapes of arrays, and all of their bytes, in ``out`` if that is given.

    Raises:
        ProtocolError: an array has a dtype that does not travel.
    """
    for name, array in arrays.items():
        if str(array.dtype) not in _DTYPES:
            raise ProtocolError(
                f"cannot send {name!r} to another rank: its dtype is {array.dtype}, need one of {', '.join(_DTYPES)}"
            )
    body = np.zeros(packed_bytes(arrays), np.uint8) if out is None else out
    at = 0
    for array in arrays.values():
        body[at : at + array.nbytes] = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
        at += _padded(array.nbytes)
    shapes = [list(array.shape) for array in arrays.values()]
    return list(arrays), [str(array.dtype) for array in arrays.values()], shapes, body


def unpack_arrays(names: list[str], dtypes: list[str], shapes: list[list[int]], body: Bytes) -> dict[str, Array]:
    """Cut arrays out of their bytes.

    Raises:
        ValueError: the lists differ in length, a name stands twice, a dtype does not travel, or the bytes do not fit.
    """
    if not len(set(names)) == len(names) == len(dtypes) == len(shapes):
        raise ValueError(f"{len(names)} names, {len(dtypes)} dtypes and {len(shapes)} shapes of arrays")
    arrays: dict[str, Array] = {}
    at = 0
    for name, dtype, shape in zip(names, dtypes, shapes, strict=True):
        if dtype not in _DTYPES or any(length < 0 for length in shape):
            raise ValueError(f"array {name!r} of {dtype} {shape}")
        num_bytes = math.prod(shape) * np.dtype(dtype).itemsize
        if at + num_bytes > body.size:
            raise ValueError(f"array {name!r} ends at byte {at + num_bytes} of {body.size}")
        arrays[name] = body[at : at + num_bytes].view(dtype).reshape(shape)
        at += _padded(num_bytes)
    if at != body.size:
        raise ValueError(f"{body.size} bytes of arrays, need {at}")
    return arrays


def _padded(num_bytes: int) -> int:
    return -(-num_bytes // _ALIGN_BYTES) * _ALIGN_BYTES
