"""Large buffers go in pieces: a count of MPI holds 2**31 - 1, and some of its collectives take less."""

from __future__ import annotations

from hpcps.core.units import KiB, MiB
from hpcps.transport.base import Array
from hpcps.transport.tags import Tag

__all__ = ["PIECE_BYTES", "body_pieces", "pieces"]

PIECE_BYTES = 64 * MiB
"""Longest piece."""
_UNASKED_BYTES, _ASKED_BYTES = 60 * KiB, 256 * KiB
"""Open MPI sends up to 64 KiB over TCP without asking the receiver first."""
_MOST_UNASKED_BYTES = 4 * MiB
"""Of one parcel: the receiver's MPI may have to keep them for a while, and they fill the link's queue at once."""


def pieces(buffer: Array, longest_bytes: int = PIECE_BYTES) -> list[Array]:
    """A one-dimensional buffer in order, each piece a view of it; one of no elements is one piece."""
    step = max(1, longest_bytes // buffer.dtype.itemsize)
    return [buffer[at : at + step] for at in range(0, max(1, buffer.size), step)]


def body_pieces(body: Array, tag: Tag) -> list[Array]:
    """Of a letter, the same for sender and receiver.

    Parcels cross each other, so theirs are small: what MPI says to let a piece come waits behind all that goes its way.
    """
    if tag is not Tag.BULK:
        return pieces(body)
    return pieces(body, _UNASKED_BYTES if body.nbytes <= _MOST_UNASKED_BYTES else _ASKED_BYTES)
