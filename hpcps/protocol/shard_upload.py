"""The bulk message in which a worker uploads a shard's state, for a checkpoint or to move the optimizer to the server.

    head   | kind, 1 B | MessagePack: worker, key, and the arrays' names, dtypes and shapes |
    body   the arrays: ``values``, the optimizer state as ``<piece>/<name>``, and ``residual/<name>``

A worker that does not own the shard sends only its error-feedback residuals.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from hpcps.errors import ProtocolError
from hpcps.protocol.arrays import Array, Bytes, pack_arrays, unpack_arrays
from hpcps.protocol.messages import BulkKind

__all__ = ["RESIDUAL", "VALUES", "pack_upload", "unpack_upload"]

VALUES, RESIDUAL = "values", "residual/"
_DECODER = msgspec.msgpack.Decoder(tuple[int, int, list[str], list[str], list[list[int]]])


def pack_upload(rank: int, key: int, arrays: Mapping[str, Array], body: Bytes) -> bytes:
    """Fill ``body``, which must have ``packed_bytes(arrays)`` bytes, and return the message header."""
    *names, _ = pack_arrays(arrays, body)
    return bytes([BulkKind.STATE]) + msgspec.msgpack.encode((rank, key, *names))


def unpack_upload(head: bytes, body: Bytes) -> tuple[int, int, dict[str, Array]]:
    """Return the worker, the key, and the arrays as views of the body. ``head`` excludes the kind byte.

    Raises:
        ProtocolError: the message is malformed or truncated.
    """
    try:
        rank, key, names, dtypes, shapes = _DECODER.decode(head)
        return rank, key, unpack_arrays(names, dtypes, shapes, body)
    except ValueError as error:
        raise ProtocolError(f"cannot read the state of a shard: {error}; run the same hpcps on every rank") from error
