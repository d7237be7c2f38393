"""A shard's state as a worker hands it to its server, for a checkpoint or for the optimizer to go on there.

    head   | kind, 1 B | MessagePack: worker, key, and the arrays' names, dtypes and shapes |
    body   the arrays: ``values``, the optimizer state as ``<piece>/<name>``, and ``residual/<name>``

A worker that does not own the shard sends residuals alone.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from hpcps.errors import ProtocolError
from hpcps.protocol.arrays import Array, Bytes, pack_arrays, unpack_arrays
from hpcps.protocol.messages import BulkKind

__all__ = ["RESIDUAL", "VALUES", "pack_deposit", "unpack_deposit"]

VALUES, RESIDUAL = "values", "residual/"
_DECODER = msgspec.msgpack.Decoder(tuple[int, int, list[str], list[str], list[list[int]]])


def pack_deposit(rank: int, key: int, arrays: Mapping[str, Array], body: Bytes) -> bytes:
    """Fill the body of the parcel, which has ``packed_bytes``; returns its head."""
    *names, _ = pack_arrays(arrays, body)
    return bytes([BulkKind.STATE]) + msgspec.msgpack.encode((rank, key, *names))


def unpack_deposit(head: bytes, body: Bytes) -> tuple[int, int, dict[str, Array]]:
    """Worker, key and arrays, which lie in the body; the head is without its kind.

    Raises:
        ProtocolError: the parcel is something else, or a part of it is missing.
    """
    try:
        rank, key, names, dtypes, shapes = _DECODER.decode(head)
        return rank, key, unpack_arrays(names, dtypes, shapes, body)
    except ValueError as error:
        raise ProtocolError(f"cannot read the state of a shard: {error}; run the same hpcps on every rank") from error
