"""Splits large buffers into pieces: MPI counts end at 2**31 - 1, and some collectives accept less."""

from __future__ import annotations

from hpcps.core.units import KiB, MiB
from hpcps.transport.base import Array
from hpcps.transport.tags import Tag

__all__ = ["PIECE_BYTES", "body_pieces", "pieces"]

PIECE_BYTES = 64 * MiB
_EAGER_BYTES, _RENDEZVOUS_BYTES = 60 * KiB, 256 * KiB
"""Piece sizes of bulk messages. Open MPI's eager limit over TCP is 64 KiB."""
_MAX_EAGER_BODY_BYTES = 4 * MiB
"""Largest bulk message that is sent eagerly: the receiver's MPI may have to buffer it, and it fills the link's queue.
"""


def pieces(buffer: Array, longest_bytes: int = PIECE_BYTES) -> list[Array]:
    """Split a one-dimensional buffer into views, in order. An empty buffer gives one piece."""
    step = max(1, longest_bytes // buffer.dtype.itemsize)
    return [buffer[at : at + step] for at in range(0, max(1, buffer.size), step)]


def body_pieces(body: Array, tag: Tag) -> list[Array]:
    """Split the body of a message; sender and receiver get the same pieces.

    Bulk messages flow in both directions at once, so their pieces are small: a rendezvous acknowledgement queues behind
    all data that travels in its direction.
    """
    if tag is not Tag.BULK:
        return pieces(body)
    return pieces(body, _EAGER_BYTES if body.nbytes <= _MAX_EAGER_BODY_BYTES else _RENDEZVOUS_BYTES)
