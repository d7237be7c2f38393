"""What a channel receives, and how the main thread waits for it or for a request to finish without spinning."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

from hpcps.errors import ChannelError, DeadlineError
from hpcps.transport.base import Message
from hpcps.transport.timeline import Timeline, nothing

__all__ = ["BulkMessage", "Control", "Event", "Inbox", "PullResponse", "Push", "RequestHandle"]

logger = logging.getLogger(__name__)

_WARN_S = 60.0
"""Interval of the warnings about a long wait."""
_IDLE_S = 0.001
"""A process that is its own server sleeps so long without work: the threads that save need the GIL."""


class RequestHandle:
    """A pending operation, and the function that ends its trace span."""

    __slots__ = ("done", "end_span")

    def __init__(self, end_span: Callable[[], None] = nothing) -> None:
        self.done = False
        self.end_span = end_span


@dataclass(frozen=True, slots=True)
class Control:
    """A received control message."""

    source: int
    data: bytes
    came_s: float = field(default_factory=time.monotonic, compare=False)


class Push(Message):
    """A worker's push frame, received by its server."""

    __slots__ = ()


class PullResponse(Message):
    """A server's response to a frame of this worker's group."""

    __slots__ = ()


class BulkMessage(Message):
    """Any other large message from another rank."""

    __slots__ = ()


Event: TypeAlias = Control | Push | PullResponse | BulkMessage


class Inbox:
    """The events that have arrived at one rank, and its waits.

    Args:
        rank: world rank.
        deadline_s: timeout of one ``wait``.

    Attributes:
        run_server_once: set if this process is its own server. A wait then runs it, and it returns whether it had work.
    """

    def __init__(self, rank: int, *, deadline_s: float) -> None:
        self.rank = rank
        self.deadline_s = deadline_s
        self.run_server_once: Callable[[], bool] | None = None
        self.timeline = Timeline()
        self._inbox: deque[Event] = deque()
        self._changed = threading.Condition()
        self.waits_for = ""
        """Description of the current wait."""
        self._until: Callable[[], object] | None = None
        """Condition of the current wait. Notifiers test it first, which avoids spurious wakeups."""
        self._failure: BaseException | None = None

    def interrupt(self, error: BaseException) -> None:
        """Make current and future waits raise an error. Thread-safe."""
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    def take(self) -> list[Event]:
        """Remove and return all received events, oldest first.

        Raises:
            ChannelError: the transport failed; the cause is chained.
        """
        self._raise_failure()
        with self._changed:
            events = list(self._inbox)
            self._inbox.clear()
        return events

    def wait(
        self, until: Callable[[], object], what: str, *, deadline_s: float | None = None, at_most_s: float = math.inf
    ) -> None:
        """Block until a condition on request handles or on the inbox holds.

        Args:
            until: the condition; it runs under the channel's lock, so it must be fast.
            what: describes the wait in warnings and errors.
            deadline_s: overrides the channel's timeout.
            at_most_s: return after this time even if the condition does not hold.

        Raises:
            DeadlineError: the wait timed out; names the rank, the wait and the timeout.
        """
        began_s = time.monotonic()
        limit_s = self.deadline_s if deadline_s is None else deadline_s
        if self.run_server_once is not None:
            while not until():
                if self.run_server_once() or until():
                    continue
                if time.monotonic() > began_s + limit_s:
                    raise DeadlineError(
                        f"cannot continue: waited for {what}; the only process has nothing to do", op=what
                    )
                time.sleep(_IDLE_S)
            return
        with self._changed:
            self._until = until
            self.waits_for = what
            try:
                while not until() and time.monotonic() - began_s < at_most_s:
                    self._raise_failure()
                    self._sleep(what, began_s, limit_s, at_most_s)
            finally:
                self._until = None
                self.waits_for = ""
        self.timeline.add("wait", began_s, what=what)

    @property
    def num_events(self) -> int:
        """Number of events that ``take`` would return."""
        return len(self._inbox)

    def wait_events(self, timeout_s: float) -> None:
        """Block until an event arrives or the timeout expires."""
        self.wait(self._inbox.__len__, "a message", deadline_s=math.inf, at_most_s=timeout_s)

    def _sleep(self, what: str, began_s: float, limit_s: float, at_most_s: float) -> None:
        """Sleep until notified, but at most until the next warning is due or the wait ends."""
        waited_s = time.monotonic() - began_s
        if waited_s >= limit_s:
            raise DeadlineError(
                f"cannot continue at rank {self.rank}: waited {self.deadline_s:g} s for {what}; check the other"
                " ranks' logs for the first error, or raise comm.deadline_s",
                rank=self.rank,
                op=what,
            )
        if not self._changed.wait(min(limit_s - waited_s, at_most_s - waited_s, _WARN_S)):
            waited_s = time.monotonic() - began_s
            if waited_s >= _WARN_S:
                logger.warning("still waiting for %s after %.0f s", what, waited_s)

    def _deliver(self, event: Event) -> None:
        with self._changed:
            self._inbox.append(event)
            self._wake()

    def finish(self, handle: RequestHandle) -> None:
        """Mark an operation as done and wake its waiter. Thread-safe."""
        handle.end_span()
        with self._changed:
            handle.done = True
            self._wake()

    def _wake(self) -> None:
        if self._until is not None and self._until():
            self._changed.notify_all()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise ChannelError(
                f"cannot continue at rank {self.rank}: the transport failed with {self._failure!r};"
                " the first error of the job is in the other ranks' logs",
                rank=self.rank,
            ) from self._failure
