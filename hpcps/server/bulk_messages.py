"""What one server sends to another, as bytes: a shard with all that belongs to it, a frame that is sent on, or a file.

    head   | kind, 1 B | a shard: its state, and the arrays' names, dtypes and shapes; a frame: its own; a file: facts |
    body   a shard: the arrays, each from a multiple of 64 B on; a frame: its payload; a file: its bytes

Every length, name and type is checked before an array is cut out. Nothing is unpickled or evaluated.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import msgspec

from hpcps.checkpoint.hdf5_file import FileFacts
from hpcps.comm.channel import Bytes
from hpcps.errors import ProtocolError
from hpcps.protocol.arrays import pack_arrays, unpack_arrays
from hpcps.protocol.messages import BulkKind
from hpcps.server.key_state import KeyState
from hpcps.server.shard_store import ShardArrays

__all__ = [
    "FileTransfer",
    "ShardTransfer",
    "pack_file",
    "pack_frame",
    "pack_shard",
    "unpack_file",
    "unpack_head",
    "unpack_shard",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardTransfer:
    """A shard on its way.

    Args:
        key: the shard.
        epoch: epoch of the route in which the receiver has it.
        began_s: seconds that the giving server spent on it before it sent it off.
        state: what the protocol knows.
        given: the rest.
    """

    key: int
    epoch: int
    began_s: float
    state: KeyState
    given: ShardArrays


@dataclass(frozen=True, slots=True, kw_only=True)
class FileTransfer:
    """A file on its way to a host that keeps a copy.

    Args:
        server: whose state is in it.
        place: name of the copy.
        facts: of the file.
    """

    server: int
    place: str
    facts: FileFacts


@dataclass(frozen=True, slots=True, kw_only=True)
class _Head:
    """What stands in the head of a shard's parcel besides the state."""

    key: int
    epoch: int
    began_s: float
    presence: list[int]
    options: list[float]
    options_clock: int
    window_bytes: int
    names: list[str]
    dtypes: list[str]
    shapes: list[list[int]]


_HEADS = msgspec.msgpack.Decoder(tuple[_Head, KeyState])
_FILES = msgspec.msgpack.Decoder(FileTransfer)


def pack_frame(head: bytes) -> bytes:
    """The head of a parcel that holds a frame; its body is the payload."""
    return bytes([BulkKind.FRAME]) + head


def pack_file(bulk: FileTransfer) -> bytes:
    """The head of a parcel that holds a file; its body is the file."""
    return bytes([BulkKind.FILE]) + msgspec.msgpack.encode(bulk)


def unpack_file(head: bytes) -> FileTransfer:
    """Read what `pack_file` wrote, without the kind.

    Raises:
        ProtocolError: something is missing or of the wrong type, or the file would lie elsewhere.
    """
    try:
        found = _FILES.decode(head)
        if "/" in found.place + found.facts.name:
            raise ValueError(f"{found.place}/{found.facts.name} is no file of a copy")
        return found
    except (ValueError, RecursionError) as error:
        raise _unreadable(head, f"{error}") from error


def pack_shard(bulk: ShardTransfer) -> tuple[bytes, Bytes]:
    """Head and body of a parcel that holds a shard."""
    given = bulk.given
    names, dtypes, shapes, body = pack_arrays(given.arrays)
    head = _Head(
        key=bulk.key,
        epoch=bulk.epoch,
        began_s=bulk.began_s,
        presence=given.presence,
        options=given.options,
        options_clock=given.options_clock,
        window_bytes=given.window_bytes,
        names=names,
        dtypes=dtypes,
        shapes=shapes,
    )
    return bytes([BulkKind.SHARD]) + msgspec.msgpack.encode((head, bulk.state)), body


def unpack_head(head: bytes) -> tuple[BulkKind, bytes]:
    """ParcelKind of a parcel, and the rest of its head.

    Raises:
        ProtocolError: an unknown kind.
    """
    try:
        return BulkKind(head[0]), head[1:]
    except (ValueError, IndexError) as error:
        raise _unreadable(head, f"{error}") from error


def unpack_shard(head: bytes, body: Bytes) -> ShardTransfer:
    """Read what `pack_shard` wrote, without the kind; the arrays are views of the body.

    Raises:
        ProtocolError: something is missing, extra, of the wrong type, or does not fit the body.
    """
    try:
        found, state = _HEADS.decode(head)
        arrays = unpack_arrays(found.names, found.dtypes, found.shapes, body)
        fine = min(found.key, found.epoch, found.window_bytes, found.options_clock + 1) >= 0
        if not fine or not all(math.isfinite(number) for number in (found.began_s, *found.options)):
            raise ValueError(f"a number is out of range in {found}")
    except (ValueError, TypeError, RecursionError) as error:
        raise _unreadable(head, f"{error}") from error
    given = ShardArrays(
        arrays=arrays,
        presence=found.presence,
        options=found.options,
        options_clock=found.options_clock,
        window_bytes=found.window_bytes,
    )
    return ShardTransfer(key=found.key, epoch=found.epoch, began_s=found.began_s, state=state, given=given)


def _unreadable(head: bytes, why: str) -> ProtocolError:
    return ProtocolError(
        f"cannot read a parcel with a head of {len(head)} bytes: {why}; run the same hpcps on every rank", op="move"
    )
