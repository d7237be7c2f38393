"""Holds back a rank's bulk messages until its urgent requests are answered.

TCP divides a server's link equally between its senders. Without this, one worker's less urgent messages would delay
the urgent ones of a worker that has more to send. It runs on the progress thread, so held messages leave whatever the
script does meanwhile.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

__all__ = ["BulkQueue"]


class BulkQueue:
    """The bulk messages to one rank. They leave in order."""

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
