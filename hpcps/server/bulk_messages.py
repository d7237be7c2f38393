"""Wire formats of bulk messages between servers: a migrating shard or a forwarded frame.

    kind     head, after the kind byte                                  body
    shard    protocol state; names, dtypes and shapes of the arrays     the arrays, each aligned to 64 B
    frame    the frame's header                                         its payload

Every length, name and dtype is validated. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from hpcps.comm.channel import Bytes
from hpcps.errors import ProtocolError, version_error
from hpcps.protocol.arrays import pack_arrays, unpack_arrays
from hpcps.protocol.control_base import Finite, Natural
from hpcps.protocol.messages import BulkKind
from hpcps.server.key_state import KeyState

__all__ = [
    "ShardArrays",
    "ShardTransfer",
    "pack_frame",
    "pack_shard",
    "unreadable_header",
    "unpack_head",
    "unpack_shard",
]


class ShardArrays(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a migrating shard that the state machine does not hold.

    Args:
        arrays: the values, the optimizer state, and the sum of the open window if there is one; sent in the body.
        presence: for each piece, whether the open window has a gradient for it.
        options: the latest optimizer options.
        options_clock: clock of the push that carried them, -1 for none.
        window_bytes: uncompressed size of the gradients in the open window.
        assigned_at: by piece, the generation and the clock of the last assignment of local steps.
    """

    arrays: dict[str, Any]
    presence: list[int]
    options: list[Finite]
    options_clock: Annotated[int, msgspec.Meta(ge=-1)]
    window_bytes: Natural
    assigned_at: dict[Natural, tuple[int, int]] = msgspec.field(default_factory=dict)

    def __post_init__(self) -> None:
        if max(self.assigned_at, default=-1) >= len(self.presence):
            raise ValueError(f"pieces {list(self.assigned_at)} are not below {len(self.presence)}")


class ShardTransfer(msgspec.Struct, frozen=True, kw_only=True):
    """A migrating shard.

    Args:
        key: the shard.
        epoch: route epoch in which the receiver takes it over.
        spent_s: seconds that the source server spent before sending it.
        state: the state machine's part.
        data: the store's part.
    """

    key: Natural
    epoch: Natural
    spent_s: Finite
    state: KeyState
    data: ShardArrays


_HEADS = msgspec.msgpack.Decoder(tuple[ShardTransfer, list[str], list[str], list[list[int]]])


def pack_frame(head: bytes) -> bytes:
    """Return the header of a bulk message whose body is a frame's payload."""
    return bytes([BulkKind.FRAME]) + head


def pack_shard(bulk: ShardTransfer) -> tuple[bytes, Bytes]:
    """Return the header and body of a shard message."""
    *described, body = pack_arrays(bulk.data.arrays)
    head = replace(bulk, data=replace(bulk.data, arrays={}))
    return bytes([BulkKind.SHARD]) + msgspec.msgpack.encode((head, *described)), body


def unpack_head(head: bytes) -> tuple[BulkKind, bytes]:
    """Split a bulk message's header into its kind and the rest.

    Raises:
        ProtocolError: the kind is unknown.
    """
    try:
        return BulkKind(head[0]), head[1:]
    except (ValueError, IndexError) as error:
        raise unreadable_header(head, f"{error}") from error


def unpack_shard(head: bytes, body: Bytes) -> ShardTransfer:
    """Parse the output of `pack_shard`, without the kind byte. The arrays are views of the body.

    Raises:
        ProtocolError: a field is missing, of the wrong type, or inconsistent with the body.
    """
    try:
        bulk, names, dtypes, shapes = _HEADS.decode(head)
        return replace(bulk, data=replace(bulk.data, arrays=unpack_arrays(names, dtypes, shapes, body)))
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise unreadable_header(head, f"{error}") from error


def unreadable_header(head: bytes, why: str) -> ProtocolError:
    """Return the error for a header that cannot be parsed."""
    return version_error(f"cannot read a bulk message with a header of {len(head)} bytes: {why}", op="move")
