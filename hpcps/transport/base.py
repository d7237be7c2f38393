"""What an exchange needs of a transport: messages, streams, collectives and shared memory.

A *letter* describes itself and may come at any time. A *stream* carries bare buffers in order between two ranks that
both know what comes next, so each buffer costs one message and arrives where it is needed.

Callbacks run on the transport's progress thread. Methods are for that thread unless they say otherwise.
"""

from __future__ import annotations

import abc
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.transport.tags import Stream, Tag

__all__ = ["NO_BYTES", "Array", "Bytes", "Done", "Message", "Place", "Transport"]

Array: TypeAlias = npt.NDArray[Any]
Bytes: TypeAlias = npt.NDArray[np.uint8]
Done: TypeAlias = Callable[[float], None]
"""Told when the body of a letter may be changed again, with the time at which it had begun to leave."""

NO_BYTES: Bytes = np.empty(0, np.uint8)


class Place(NamedTuple):
    """Where something lies: in which segment of which process, and from which byte on."""

    process: int
    segment: int
    offset: int


class Message:
    """What came from another rank: a head, and a body that stays as it is until ``release``.

    Args:
        source: world rank of the sender.
        head: its text.
        body: its bytes, which may lie in the sender's memory.
        on_release: gives the body's memory back.

    Attributes:
        began_s: when a body that had to be sent began to come, 0 for any other.
    """

    __slots__ = ("_holders", "began_s", "body", "head", "on_release", "source")

    def __init__(self, source: int, head: bytes, body: Bytes, on_release: Callable[[], None] | None = None) -> None:
        self.source = source
        self.head = head
        self.body = body
        self.on_release = on_release
        self.began_s = 0.0
        self._holders = 1

    def hold(self, times: int) -> None:
        """So many more will call ``release``."""
        with _holding:
            self._holders += times

    def release(self) -> None:
        """The body is not needed any more; any thread."""
        with _holding:
            self._holders -= 1
            is_free = self._holders == 0
        if is_free and self.on_release is not None:
            self.on_release()


_holding = threading.Lock()


class Transport(abc.ABC):
    """One rank's end.

    Args:
        rank: world rank.
    """

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.handlers: dict[Tag, Callable[[Message], None]] = {}
        """Who takes the letters of each tag; set before the first one can come."""

    @abc.abstractmethod
    def memory_of(self, rank: int) -> int:
        """A number that is the same for ranks that can map each other's memory, and for no others. Any thread."""

    def stated_bytes_per_s(self, senders: Sequence[int] = ()) -> float:
        """Rate at which this rank would receive from some others, where nothing real can be measured; else 0."""
        return 0.0

    @abc.abstractmethod
    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        """Run a function on the progress thread, once a condition holds. Any thread; in order but for ``when``."""

    @abc.abstractmethod
    def send(
        self, rank: int, tag: Tag, head: bytes, body: Bytes = NO_BYTES, done: Done | None = None, *, turn: int = 0
    ) -> None:
        """Send a letter to another rank; those of one pair and tag arrive in order.

        Args:
            rank: another rank.
            tag: what it is for.
            head: its text.
            body: contiguous; it stays as it is until ``done`` is called.
            done: called when the body may be changed again.
            turn: of large bodies that wait, the one with the lowest leaves first.
        """

    @abc.abstractmethod
    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None = None) -> None:
        """Queue a buffer for another rank's next read; lower streams leave first. ``done``: it has been taken."""

    @abc.abstractmethod
    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """Take another rank's next write, which is no longer than the buffer; ``done`` is told its bytes."""

    @abc.abstractmethod
    def cancel_reads(self, stream: Stream) -> None:
        """Withdraw all reads of a stream; nothing is on its way to them."""

    @abc.abstractmethod
    def limit_writes(self, num_bytes: int) -> None:
        """Keep about so many bytes of writes in flight; the others wait at this rank."""

    @abc.abstractmethod
    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None = None) -> None:
        """Sum floats in place over this worker's group, for all members or for one (a world rank).

        Collective: the members begin their sums in the same order.
        """

    @abc.abstractmethod
    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        """Zeros that the ranks with this rank's ``memory_of`` can map, and where they are. Any thread."""

    @abc.abstractmethod
    def attach(self, place: Place, num_bytes: int) -> Bytes:
        """What another rank shared, to read and to write. Any thread."""
