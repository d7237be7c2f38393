"""The bulk message in which a worker uploads a shard's state, to replace what the server holds.

    head   | kind, 1 B | MessagePack: worker, key, checkpoint location, and the arrays' names, dtypes and shapes |
    body   the arrays

``STATE`` replaces the ``values`` that the server holds, and leaves its optimizer state as it is. ``SAVED_STATE``
has a location, and goes into that checkpoint's file under the names that `checkpoint.reader` lists.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from hpcps.errors import version_error
from hpcps.protocol.arrays import Array, Bytes, describe_arrays, unpack_arrays
from hpcps.protocol.messages import BulkKind

__all__ = ["PUSH_RESIDUAL", "RESIDUAL", "VALUES", "Upload", "unpack_upload", "upload_head"]

VALUES = "values"
RESIDUAL = "residual/"
PUSH_RESIDUAL = f"{RESIDUAL}pushes"
"""Selects a checkpoint's residual of the pushes, without those of the group's sum."""
_DECODER = msgspec.msgpack.Decoder(tuple[int, int, str, list[str], list[str], list[list[int]]])


class Upload(NamedTuple):
    """A received upload; its arrays are views of the message's body."""

    rank: int
    key: int
    location: str
    arrays: dict[str, Array]


def upload_head(rank: int, key: int, arrays: Mapping[str, Array], *, location: str = "") -> bytes:
    """Return the header of a message whose body has the layout of `pack_arrays`."""
    kind = BulkKind.SAVED_STATE if location else BulkKind.STATE
    return bytes([kind]) + msgspec.msgpack.encode((rank, key, location, *describe_arrays(arrays)))


def unpack_upload(head: bytes, body: Bytes) -> Upload:
    """Parse a message. ``head`` excludes the kind byte.

    Raises:
        ProtocolError: the message is malformed or truncated.
    """
    try:
        rank, key, location, names, dtypes, shapes = _DECODER.decode(head)
        return Upload(rank, key, location, unpack_arrays(names, dtypes, shapes, body))
    except ValueError as error:
        raise version_error(f"cannot read the state of a shard: {error}") from error
