"""Holds back a push until the response to an earlier shard has arrived. Progress thread only.

If all shards were pushed at once, the first ones would queue behind the last ones at every host that forwards them, and
the next forward pass could not begin before most of the model has arrived.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from hpcps.errors import ProtocolError
from hpcps.protocol.messages import Kind, ResponseHeader

__all__ = ["AwaitedResponse", "PushWindow"]


class AwaitedResponse(NamedTuple):
    """The response to a shard's gradient of one step."""

    key: int
    clock: int


class PushWindow:
    """The held pushes of one worker. They leave in order."""

    def __init__(self) -> None:
        self._newest: dict[int, int] = {}
        """By key, the clock of the last response."""
        self._held: deque[tuple[Callable[[], None], AwaitedResponse]] = deque()

    def put(self, send: Callable[[], None], after: AwaitedResponse | None) -> None:
        """Send a push now, or once the response ``after`` has arrived."""
        if after is None:
            send()
        else:
            self._held.append((send, after))
            self._send_ready()

    def on_response(self, head: bytes) -> None:
        """Record a pull response."""
        try:
            header = ResponseHeader.unpack(head)
        except ProtocolError:  # the script's thread reports it
            return
        if header.kind is Kind.GRADIENT:
            self._newest[header.key] = header.clock
            self._send_ready()

    def _send_ready(self) -> None:
        while self._held:
            send, after = self._held[0]
            if self._newest.get(after.key, -1) < after.clock:
                return
            self._held.popleft()
            send()
