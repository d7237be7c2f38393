"""Serializes named arrays for transfer between ranks. Checkpoints store this format too, so it must not change.

    | JSON: names, dtypes, shapes | newline | the arrays, each aligned to 64 B |

Bulk messages carry the three lists in their own header. A single array is its own body, and
`unpack_arrays` returns views. safetensors can do neither, and is over ten times slower for a 64 MiB shard with Adam
state. Every length, name and dtype is validated; nothing is unpickled or evaluated.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.errors import ProtocolError, version_error

__all__ = [
    "Array",
    "Bytes",
    "Description",
    "describe_arrays",
    "pack_arrays",
    "padded_bytes",
    "read_arrays",
    "unpack_arrays",
    "write_arrays",
]

Array: TypeAlias = npt.NDArray[Any]
Bytes: TypeAlias = npt.NDArray[np.uint8]
Description: TypeAlias = tuple[list[str], list[str], list[list[int]]]
"""The names, dtypes and shapes of some arrays."""

_ALIGN_BYTES = 64
_DTYPES = ("float32", "float64", "int32", "int64", "uint8", "bool")
_HEADER = msgspec.json.Decoder(Description)


def write_arrays(arrays: Mapping[str, Array]) -> bytes:
    """Serialize arrays together with their header."""
    return b"".join((msgspec.json.encode(describe_arrays(arrays)), b"\n", *(part.data for part in _parts(arrays))))


def read_arrays(data: bytes) -> dict[str, Array]:
    """Deserialize the output of `write_arrays` into new arrays.

    Raises:
        ProtocolError: the data is malformed or truncated.
    """
    try:
        end = data.index(b"\n")
        views = unpack_arrays(*_HEADER.decode(data[:end]), np.frombuffer(data, np.uint8)[end + 1 :])
        return {name: np.array(view) for name, view in views.items()}
    except (ValueError, msgspec.DecodeError) as error:
        raise version_error(f"cannot read arrays of {len(data)} bytes: {error}") from error


def describe_arrays(arrays: Mapping[str, Array]) -> Description:
    """Return the names, dtypes and shapes of the arrays."""
    dtypes = [str(array.dtype) for array in arrays.values()]
    return list(arrays), dtypes, [list(array.shape) for array in arrays.values()]


def pack_arrays(arrays: Mapping[str, Array]) -> tuple[Description, Bytes]:
    """Return the description of the arrays, and a body with a copy of their bytes.

    Raises:
        ProtocolError: an array has an unsupported dtype.
    """
    return describe_arrays(arrays), np.concatenate([np.empty(0, np.uint8), *_parts(arrays)])


def _parts(arrays: Mapping[str, Array]) -> Iterator[Bytes]:
    """Yield the bytes of each array and its padding, so that a body takes a single copy."""
    for name, array in arrays.items():
        if str(array.dtype) not in _DTYPES:
            raise ProtocolError(
                f"cannot send {name!r} to another rank: its dtype is {array.dtype}, need one of {', '.join(_DTYPES)}"
            )
        yield np.ascontiguousarray(array).reshape(-1).view(np.uint8)
        yield np.zeros(padded_bytes(array.nbytes) - array.nbytes, np.uint8)


def unpack_arrays(names: list[str], dtypes: list[str], shapes: list[list[int]], body: Bytes) -> dict[str, Array]:
    """Return the arrays as views of ``body``. A single array needs no padding.

    Raises:
        ValueError: the lists differ in length, a name repeats, a dtype is unsupported, or the body has the wrong size.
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
        at += padded_bytes(num_bytes)
    if at != body.size and not (len(names) == 1 and num_bytes == body.size):
        raise ValueError(f"{body.size} bytes of arrays, need {at}")
    return arrays


def padded_bytes(num_bytes: int) -> int:
    """Return the bytes that an array of this size takes in a body."""
    return -(-num_bytes // _ALIGN_BYTES) * _ALIGN_BYTES
