"""Queues that hold messages back. They run on the progress thread, so messages leave whatever the script does."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from hpcps.errors import ProtocolError
from hpcps.protocol.messages import Kind, ResponseHeader

__all__ = ["AwaitedResponse", "BulkQueue", "PushWindow"]


class BulkQueue:
    """Holds back the bulk messages to one rank, in order, until the urgent requests are answered.

    TCP divides a server's link equally between its senders. Without this, one worker's less urgent messages would delay
    the urgent ones of a worker that has more to send.
    """

    def __init__(self) -> None:
        self._num_unanswered = 0
        self._waiting: deque[tuple[Callable[[], None], bool, int | None]] = deque()

    def put(self, send: Callable[[], None], *, is_request: bool, max_unanswered: int | None) -> None:
        """Send a message now or later; `Channel.bulk` describes the options."""
        self._waiting.append((send, is_request, max_unanswered))
        self._send_ready()

    def on_message(self) -> None:
        """Count a bulk message from the rank as the response to a request, if one is unanswered."""
        self._num_unanswered = max(0, self._num_unanswered - 1)
        self._send_ready()

    def _send_ready(self) -> None:
        while self._waiting:
            send, is_request, max_unanswered = self._waiting[0]
            if max_unanswered is not None and self._num_unanswered > max_unanswered:
                return
            self._waiting.popleft()
            self._num_unanswered += is_request
            send()


class AwaitedResponse(NamedTuple):
    """The response to a shard's gradient of one step."""

    key: int
    clock: int


class PushWindow:
    """Holds back a worker's pushes, in order, until the response to an earlier shard has arrived.

    If all shards were pushed at once, the first ones would queue behind the last ones at every host that forwards them,
    and the next forward pass could not begin before most of the model has arrived.
    """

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
