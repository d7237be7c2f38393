"""Wire format of the bulk message that carries a checkpoint file to the host of its replica."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from hpcps.files.hdf5_file import FileInfo
from hpcps.protocol.messages import BulkKind
from hpcps.server.bulk_messages import (
    unreadable_header,
)

__all__ = ["FileTransfer", "pack_file", "unpack_file"]


@dataclass(frozen=True, slots=True, kw_only=True)
class FileTransfer:
    """A checkpoint file sent to the host that keeps its replica.

    Args:
        server: the server whose state the file holds.
        place: directory name of the replica.
        facts: name, size and checksum of the file.
    """

    server: int
    place: str
    facts: FileInfo


_FILES = msgspec.msgpack.Decoder(FileTransfer)


def pack_file(bulk: FileTransfer) -> bytes:
    """Return the header of a bulk message whose body is a file."""
    return bytes([BulkKind.FILE]) + msgspec.msgpack.encode(bulk)


def unpack_file(head: bytes) -> FileTransfer:
    """Parse the output of `pack_file`, without the kind byte.

    Raises:
        ProtocolError: a field is missing or has the wrong type, or the path leaves the replica directory.
    """
    try:
        found = _FILES.decode(head)
        if "/" in found.place + found.facts.name:
            raise ValueError(f"{found.place}/{found.facts.name} is not a file of a replica")
        return found
    except (ValueError, RecursionError) as error:
        raise unreadable_header(head, f"{error}") from error
