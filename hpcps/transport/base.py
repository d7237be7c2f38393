"""The transport interface: messages, streams, collectives and shared memory.

A *message* is self-describing and may arrive at any time. A *stream* carries raw buffers in order between two ranks
that both know what comes next, so each buffer costs one MPI message and is received in place. Over MPI, the
body of a message travels as a stream too.

Callbacks run on the progress thread. Methods must be called from that thread unless they say otherwise.
"""

from __future__ import annotations

import abc
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.transport.link import Link
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.timeline import nothing

__all__ = ["NO_BYTES", "Array", "Bytes", "Done", "Message", "Place", "Transport"]

Array: TypeAlias = npt.NDArray[Any]
Bytes: TypeAlias = npt.NDArray[np.uint8]
Done: TypeAlias = Callable[[], None]

NO_BYTES: Bytes = np.empty(0, np.uint8)


class Place(NamedTuple):
    """A location in shared memory: process id, segment and byte offset."""

    process: int
    segment: int
    offset: int


class Message:
    """A received message. Its body stays valid until ``release``.

    Args:
        source: world rank of the sender.
        head: the header bytes.
        body: the payload, possibly a view of the sender's shared memory.
        on_release: frees the body.

    Attributes:
        began_s: when the receive of the body started; 0 for inline and shared-memory bodies.
    """

    __slots__ = ("_refcount", "began_s", "body", "head", "on_release", "source")

    def __init__(self, source: int, head: bytes, body: Bytes, on_release: Callable[[], None] | None = None) -> None:
        self.source = source
        self.head = head
        self.body = body
        self.on_release = on_release
        self.began_s = 0.0
        self._refcount = 1

    def hold(self, times: int) -> None:
        """Add references; each needs its own ``release``."""
        with _refcount_lock:
            self._refcount += times

    def release(self) -> None:
        """Drop one reference to the body. Thread-safe."""
        with _refcount_lock:
            self._refcount -= 1
            is_free = self._refcount == 0
        if is_free and self.on_release is not None:
            self.on_release()


_refcount_lock = threading.Lock()


class Transport(abc.ABC):
    """The transport endpoint of one world rank.

    Attributes:
        link: delays this rank's transfers if its bandwidth is emulated.
        kinds: by tag, the message class if it is not `Message`.
        is_single_process: this rank is the whole job, and passes bodies by reference.
        may_reduce_on_device: `reduce` accepts device memory wherever `reads_devices` holds.
        pushes_merges: no step waits for this worker's pushes and responses, so streams go first. Never reset.
        wake_interval_s: while the script computes, arrivals of streams may be handled in batches this far apart.
    """

    is_single_process = False
    may_reduce_on_device = False
    pushes_merges = False
    wake_interval_s = 0.0

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.link = Link()
        self.kinds: dict[Tag, type[Message]] = {}
        self.handlers: dict[Tag, Callable[[Message], None]] = {}
        """Message handler for each tag; register it before the first such message can arrive."""

    @abc.abstractmethod
    def start(self, *, is_awaited: Callable[[], bool], on_error: Callable[[BaseException], None]) -> None:
        """Begin to transfer. Main thread.

        Args:
            is_awaited: returns whether the main thread is blocked in a wait.
            on_error: called with the exception that ends the transport.
        """

    @abc.abstractmethod
    def drain(self, discard_messages: Callable[[], None], done: Done) -> None:
        """Call ``done`` once all messages have arrived and all bodies are released. Collective: all ranks.

        ``discard_messages`` is called once all ranks are shutting down; it must release all current and future
        messages.
        """

    @abc.abstractmethod
    def close(self) -> None:
        """Free all resources, after `drain`. Main thread."""

    @abc.abstractmethod
    def abort(self, code: int) -> None:
        """Terminate all ranks of the job with an exit code. Any thread."""

    @abc.abstractmethod
    def host_of(self, rank: int) -> str:
        """Return the name of a rank's host. Thread-safe."""

    @abc.abstractmethod
    def memory_of(self, rank: int) -> int:
        """Return an id that ranks have in common exactly if they can map each other's memory. Thread-safe."""

    def declared_bytes_per_s(self, senders: Sequence[int] = ()) -> float:
        """Return the declared receive bandwidth from ``senders`` of a simulated transport; 0 if it must be measured."""
        return 0.0

    @abc.abstractmethod
    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        """Run ``function`` on the progress thread once ``when`` holds, else in call order. Thread-safe."""

    @abc.abstractmethod
    def send(
        self,
        rank: int,
        tag: Tag,
        head: bytes,
        body: Bytes = NO_BYTES,
        done: Done = nothing,
        *,
        one_sided: bool = False,
        released: Done = nothing,
    ) -> None:
        """Send a message to another rank. Messages with the same sender, receiver and tag arrive in order.

        Args:
            rank: the receiver.
            tag: selects the receiver's handler.
            head: the header bytes.
            body: contiguous; must not change until ``done`` is called.
            done: called when the body may be reused.
            one_sided: put a body in host memory into the RMA window of the receiving server.
            released: called once the message takes no buffer of the receiver.
        """

    @abc.abstractmethod
    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Done = nothing) -> None:
        """Queue a buffer for the peer's next read; lower streams go first. Call ``done`` once it is received."""

    @abc.abstractmethod
    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        """Receive the peer's next write, which must fit the buffer, and call ``done`` with its size in bytes."""

    @abc.abstractmethod
    def cancel_reads(self, stream: Stream) -> None:
        """Cancel all posted reads of a stream. No write to them may be in flight."""

    @abc.abstractmethod
    def limit_writes(self, num_bytes: int) -> None:
        """Limit the writes in flight to about ``num_bytes``; further writes queue at this rank."""

    @abc.abstractmethod
    def reduce(self, buffer: Array, done: Done, *, root: int | None = None) -> None:
        """Sum floats in place over this worker's group: all-reduce, or reduce to the world rank ``root``.

        Collective: all members start their reductions in the same order.
        """

    @abc.abstractmethod
    def allreduce(self, buffer: Array, done: Done, *, everyone: bool) -> None:
        """Sum floats, or OR bytes, in place over the group or all workers, in an order apart from that of `reduce`."""

    @abc.abstractmethod
    def broadcast(self, buffer: Bytes, done: Done, *, root: int) -> None:
        """Copy the buffer of the worker with world rank ``root`` to all workers."""

    @abc.abstractmethod
    def regroup(self, groups: Sequence[Sequence[int]], done: Done) -> None:
        """Make the group with this rank that of the reductions. Collective over the workers, initially one group."""

    def reads_devices(self, enter: Callable[[Bytes], Any]) -> bool:
        """Test whether bodies may be in the device memory that ``enter`` copies to. Main thread; may take seconds."""
        return False

    def allocate(self, num_bytes: int) -> Bytes:
        """Allocate a zeroed buffer that ranks of the same host can read in place. Thread-safe."""
        return np.zeros(num_bytes, np.uint8)

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        """Return an uninitialized body for one message to ``rank``, and the function that frees it. Thread-safe."""
        return np.empty(num_bytes, np.uint8), lambda: None

    @abc.abstractmethod
    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        """Allocate zeroed memory that ranks with the same ``memory_of`` can map, and locate it. Thread-safe."""

    @abc.abstractmethod
    def attach(self, place: Place, num_bytes: int) -> Bytes:
        """Map memory that another rank shared, for reading and writing. Thread-safe."""
