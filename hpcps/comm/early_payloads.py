"""A server's store of gradients that arrive before their step, and the headers of their messages.

    during backward    | shard key |          and the payload
    in the step        | shard key | frame |  and no payload

The two together become an ordinary `Push`, so the rest of the server never sees a gradient that no step has committed.
Progress thread only.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from hpcps.comm.inbox import Push
from hpcps.errors import version_error
from hpcps.transport.base import Message

__all__ = ["EarlyPayloads", "early_head"]

_KEY = struct.Struct("<i")


def early_head(key: int, frame: bytes = b"") -> bytes:
    """Return the header of a shard's early payload, or with ``frame`` that of its commit."""
    return _KEY.pack(key) + frame


class EarlyPayloads:
    """Holds the newest uncommitted payload of each worker and shard, and passes committed ones to ``deliver``."""

    def __init__(self, deliver: Callable[[Push], None]) -> None:
        self._deliver = deliver
        self._held: dict[tuple[int, int], Message] = {}

    def on_message(self, message: Message) -> None:
        """Handle a payload or a commit."""
        (key,) = _KEY.unpack_from(message.head)
        frame = message.head[_KEY.size :]
        payload = self._held.pop((message.source, key), None)
        if not frame:
            self._held[message.source, key] = message
            if payload is not None:
                payload.release()
            return
        if payload is None:
            raise version_error(
                f"cannot accept a push of shard {key} from rank {message.source}: its gradient has not arrived",
                key=key,
                op="push",
            )
        message.release()
        self._deliver(Push(message.source, frame, payload.body, payload.release))
