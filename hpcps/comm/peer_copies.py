"""Copies of a buffer from one worker to another. Progress thread only."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable

from hpcps.transport.base import Bytes, Message, Transport
from hpcps.transport.tags import Tag

__all__ = ["PeerCopies"]


class PeerCopies:
    """Matches each peer's messages with this rank's buffers, in order."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._arrived: dict[int, deque[Message]] = defaultdict(deque)
        self._posted: dict[int, deque[tuple[Bytes, Callable[[], None]]]] = defaultdict(deque)
        transport.handlers[Tag.COPY] = self._on_message

    def begin(self, buffer: Bytes, finish: Callable[[], None], *, source: int, target: int) -> None:
        """Send or receive the buffer, as this rank is the source or the target, and then call ``finish``."""
        if self._transport.rank == source:
            self._transport.send(target, Tag.COPY, b"", buffer, lambda _: finish())
        else:
            self._posted[source].append((buffer, finish))
            self._match(source)

    def _on_message(self, message: Message) -> None:
        self._arrived[message.source].append(message)
        self._match(message.source)

    def _match(self, source: int) -> None:
        if self._arrived[source] and self._posted[source]:
            message = self._arrived[source].popleft()
            buffer, finish = self._posted[source].popleft()
            buffer[:] = message.body
            message.release()
            finish()
