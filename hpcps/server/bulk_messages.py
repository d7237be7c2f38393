"""Wire formats of bulk messages between servers: a migrating shard or a forwarded frame.

    kind     head, after the kind byte                                  body
    shard    protocol state; names, dtypes and shapes of the arrays     the arrays, each aligned to 64 B
    frame    the frame's header                                         its payload

Every length, name and dtype is validated. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import msgspec

from hpcps.comm.channel import Array, Bytes
from hpcps.errors import ProtocolError, version_error
from hpcps.protocol.arrays import pack_arrays, unpack_arrays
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


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardArrays:
    """The part of a migrating shard that the state machine does not hold.

    Args:
        arrays: the values, the optimizer state, and the sum of the open window if there is one.
        presence: for each piece, whether the open window has a gradient for it.
        options: the latest optimizer options.
        options_clock: clock of the push that carried them, -1 for none.
        window_bytes: uncompressed size of the gradients in the open window.
        assigned_at: by piece, the generation and the clock of the last assignment of local steps.
    """

    arrays: Mapping[str, Array]
    presence: list[int]
    options: list[float]
    options_clock: int
    window_bytes: int
    assigned_at: dict[int, tuple[int, int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardTransfer:
    """A migrating shard.

    Args:
        key: the shard.
        epoch: route epoch in which the receiver takes it over.
        spent_s: seconds that the source server spent before sending it.
        state: the state machine's part.
        data: the store's part.
    """

    key: int
    epoch: int
    spent_s: float
    state: KeyState
    data: ShardArrays


@dataclass(frozen=True, slots=True, kw_only=True)
class _Head:
    """The header fields of a shard message, apart from the `KeyState`."""

    key: int
    epoch: int
    began_s: float
    presence: list[int]
    options: list[float]
    options_clock: int
    window_bytes: int
    assigned_at: dict[int, tuple[int, int]]
    names: list[str]
    dtypes: list[str]
    shapes: list[list[int]]


_HEADS = msgspec.msgpack.Decoder(tuple[_Head, KeyState])


def pack_frame(head: bytes) -> bytes:
    """Return the header of a bulk message whose body is a frame's payload."""
    return bytes([BulkKind.FRAME]) + head


def pack_shard(bulk: ShardTransfer) -> tuple[bytes, Bytes]:
    """Return the header and body of a shard message."""
    given = bulk.data
    names, dtypes, shapes, body = pack_arrays(given.arrays)
    head = _Head(
        key=bulk.key,
        epoch=bulk.epoch,
        began_s=bulk.spent_s,
        presence=given.presence,
        options=given.options,
        options_clock=given.options_clock,
        window_bytes=given.window_bytes,
        assigned_at=given.assigned_at,
        names=names,
        dtypes=dtypes,
        shapes=shapes,
    )
    return bytes([BulkKind.SHARD]) + msgspec.msgpack.encode((head, bulk.state)), body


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
        ProtocolError: a field is missing, extra, of the wrong type, or inconsistent with the body.
    """
    try:
        found, state = _HEADS.decode(head)
        arrays = unpack_arrays(found.names, found.dtypes, found.shapes, body)
        is_valid = min(found.key, found.epoch, found.window_bytes, found.options_clock + 1) >= 0
        is_valid &= all(0 <= piece < len(found.presence) for piece in found.assigned_at)
        if not is_valid or not all(math.isfinite(number) for number in (found.began_s, *found.options)):
            raise ValueError(f"a number is out of range in {found}")
    except (ValueError, TypeError, RecursionError) as error:
        raise unreadable_header(head, f"{error}") from error
    given = ShardArrays(
        arrays=arrays,
        presence=found.presence,
        options=found.options,
        options_clock=found.options_clock,
        window_bytes=found.window_bytes,
        assigned_at=found.assigned_at,
    )
    return ShardTransfer(key=found.key, epoch=found.epoch, spent_s=found.began_s, state=state, data=given)


def unreadable_header(head: bytes, why: str) -> ProtocolError:
    """Return the error for a header that cannot be parsed."""
    return version_error(f"cannot read a bulk message with a header of {len(head)} bytes: {why}", op="move")
