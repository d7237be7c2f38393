"""The channel interface, through which workers and servers communicate. It moves bytes and makes no decisions.

Only the rank's main thread uses a channel; the transport may run its own thread behind it. Calls return a request
handle immediately, and ``wait`` blocks without spinning. The channel owns a buffer until its handle is done.
"""

from __future__ import annotations

import abc
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy as np

from hpcps.errors import ChannelError, DeadlineError, RankLost
from hpcps.exchange.endpoint import Endpoint
from hpcps.transport.base import Array, Bytes, Message, Transport
from hpcps.transport.link import LinkUse
from hpcps.transport.timeline import Timeline, nothing

logger = logging.getLogger(__name__)

_WARN_S = 60.0
"""Interval of the warnings about a long wait."""

__all__ = [
    "PullResponse",
    "Array",
    "Bytes",
    "Channel",
    "Control",
    "Counters",
    "Event",
    "Message",
    "BulkMessage",
    "Push",
    "RequestHandle",
]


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


@dataclass(slots=True)
class Counters:
    """Traffic since the channel opened."""

    pushes: int = 0
    pushed_bytes: int = 0
    responses: int = 0
    response_bytes: int = 0
    reduced_bytes: int = 0
    control_messages: int = 0
    bulk_messages: int = 0
    bulk_bytes: int = 0


class Channel(abc.ABC):
    """One rank's communication endpoint.

    Args:
        rank: world rank.
        deadline_s: timeout of one ``wait``.

    Attributes:
        transport: moves this rank's bytes.
        exchange: this rank's endpoint of the two-hop gradient exchange.
        put_targets: world ranks of the servers to which this worker pushes one-sided.
        why_no_windows: why one-sided pushes are unavailable; empty if the job has RMA windows.
    """

    transport: Transport
    exchange: Endpoint
    put_targets: frozenset[int] = frozenset()
    why_no_windows = "all ranks are threads of one process"

    def __init__(self, rank: int, *, deadline_s: float) -> None:
        self.rank = rank
        self.deadline_s = deadline_s
        self.counters = Counters()
        self.timeline = Timeline()
        self._inbox: deque[Event] = deque()
        self._changed = threading.Condition()
        self.waits_for = ""
        """Description of the current wait."""
        self._until: Callable[[], bool] | None = None
        """Condition of the current wait. Notifiers test it first, which avoids spurious wakeups."""
        self._failure: BaseException | None = None

    @property
    def shares_memory(self) -> bool:
        """True if arrays are passed by reference, so that worker and server may share the parameters."""
        return False

    @property
    def slowest_link_bytes_per_s(self) -> float:
        """Bandwidth of the slowest link between hosts, the same on all ranks; 0 on one host."""
        return 0.0

    @property
    def host_names(self) -> Sequence[str]:
        """Host names, ordered by their first ranks; empty within one process."""
        return ()

    @property
    @abc.abstractmethod
    def servers(self) -> Sequence[int]:
        """World ranks of the servers."""

    # --- lifecycle -------------------------------------------------------------------------------------

    def allocate(self, num_bytes: int) -> Bytes:
        """Allocate a zeroed buffer that is sent often. Ranks of the same host read it in place."""
        return np.zeros(num_bytes, np.uint8)

    @abc.abstractmethod
    def close(self) -> None:
        """Wait for all ranks, then free all resources. Collective and idempotent.

        The wait has no timeout: one rank may evaluate the model for hours after the others have finished.
        """

    @abc.abstractmethod
    def abort(self, code: int) -> None:
        """Terminate all ranks of the job with an exit code. Returns only if there is no other process."""

    def mark_rank_lost(self) -> None:
        """Report that another rank has died: current and future waits raise ``RankLost``. Thread-safe."""
        self._fail(RankLost())

    def interrupt(self, error: ChannelError) -> None:
        """Make current and future waits raise an error. Thread-safe."""
        self._fail(error)

    def abandon(self) -> None:
        """Give up the channel after ``RankLost``, without completing anything. No other call may follow."""
        self._inbox.clear()

    # --- control and collectives ------------------------------------------------------------------

    @abc.abstractmethod
    def send(self, rank: int, data: bytes) -> None:
        """Send a control message; messages of one pair of ranks arrive in order.

        Workers send to servers, servers to workers and to other servers.
        """

    @abc.abstractmethod
    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        """Create the communicator of this worker's group. Blocking; collective over the workers."""

    @abc.abstractmethod
    def sum(
        self,
        buffer: Array,
        root: int,
        *,
        all_members: bool,
        is_ready: Callable[[], bool] | None = None,
        by_mpi: bool = False,
    ) -> RequestHandle:
        """Sum a shard over the group, into the buffer of one member or of all.

        On members that do not get the sum, the buffer is undefined afterwards. Collective: all members start their sums
        in the same order.

        Args:
            buffer: this member's contribution.
            root: world rank of the member that gets the sum.
            all_members: all other members get it too.
            is_ready: thread-safe; returns whether a device has filled the buffer. None if it is already filled.
            by_mpi: use an MPI collective on the group's communicator instead of the ring.
        """

    @abc.abstractmethod
    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        """Sum floats in place: a small buffer over the group, or one of any size over all workers.

        Bytes are combined by bitwise OR instead. Collective: all members start their reductions in the same order.
        """

    @abc.abstractmethod
    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        """Broadcast the buffer of the worker with world rank ``root``. Collective over the workers."""

    # --- pushes, pull responses and bulk messages ------------------------------------------------------

    def put_to(self, servers: Collection[int]) -> None:
        """Push one-sided to these servers (world ranks) from now on. Requires RMA windows."""
        self.put_targets = frozenset(servers)

    @property
    def flush_s(self) -> float:
        """Time for which ``MPI_Win_flush`` has blocked the progress thread so far."""
        return 0.0

    def reduces_on_device(self, enter: Callable[[Bytes], Any]) -> bool:
        """Return whether the group's collectives accept device memory. For ``enter`` see `gpu_direct_servers`."""
        return False

    def gpu_direct_servers(self, enter: Callable[[Bytes], Any]) -> frozenset[int]:
        """Return the indices of the servers to which payloads can be sent from device memory. May take seconds.

        Args:
            enter: picklable; copies bytes to the device and makes it the calling thread's current device.
        """
        return frozenset()

    @abc.abstractmethod
    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        """Send a frame to a server (by index). The payload may be reused once the handle is done."""

    @abc.abstractmethod
    def respond(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        """Send a pull response to a worker (by world rank), which forwards it to its group.

        The values may be changed once the handle is done.
        """

    @abc.abstractmethod
    def bulk(self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None) -> None:
        """Send a bulk message of any size, from a server to any rank or from a worker to a server.

        Bulk messages of one pair of ranks arrive in order. The channel owns the body until it calls ``then``.
        """

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        """Return an uninitialized body for one bulk message to ``rank``, and the ``then`` callback that frees it."""
        return np.empty(num_bytes, np.uint8), lambda: None

    def bulk_parts(self, rank: int, head: bytes, parts: Sequence[Array]) -> None:
        """Send the concatenation of ``parts`` as a bulk message. They are copied, so they may be reused at once."""
        flat = [part.reshape(-1).view(np.uint8) for part in parts]
        body, then = self.borrow(rank, sum(part.size for part in flat))
        if flat:
            np.concatenate(flat, out=body)
        self.bulk(rank, head, body, then=then)

    @abc.abstractmethod
    def link_use(self, server: int) -> LinkUse:
        """Return the size and duration of this worker's pushes to a server (by index) so far."""

    @abc.abstractmethod
    def response_use(self, server: int) -> LinkUse:
        """Return the size and duration of the pull responses from a server (by index) so far."""

    # --- waiting -----------------------------------------------------------------------------------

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

    def wait(self, until: Callable[[], bool], what: str, *, deadline_s: float | None = None) -> None:
        """Block until a condition on request handles or on the inbox holds.

        Args:
            until: the condition; it runs under the channel's lock, so it must be fast.
            what: describes the wait in warnings and errors.
            deadline_s: overrides the channel's timeout.

        Raises:
            DeadlineError: the wait timed out; names the rank, the wait and the timeout.
        """
        began_s = time.monotonic()
        limit_s = self.deadline_s if deadline_s is None else deadline_s
        with self._changed:
            self._until, self.waits_for = until, what
            try:
                while not until():
                    self._raise_failure()
                    self._sleep(what, began_s, limit_s)
            finally:
                self._until, self.waits_for = None, ""
        self.timeline.add("wait", began_s, what=what)

    @property
    def num_events(self) -> int:
        """Number of events that ``take`` would return."""
        return len(self._inbox)

    def wait_events(self, timeout_s: float) -> None:
        """Block until an event arrives or the timeout expires."""
        with self._changed:
            if not self._inbox and self._failure is None:
                began_s = time.monotonic()
                self._changed.wait(timeout_s)
                self.timeline.add("wait", began_s, what="a message")

    def _sleep(self, what: str, began_s: float, limit_s: float) -> None:
        """Sleep until notified, but at most until the next warning is due."""
        waited_s = time.monotonic() - began_s
        if waited_s >= limit_s:
            raise DeadlineError(
                f"cannot continue at rank {self.rank}: waited {self.deadline_s:g} s for {what}; check the other"
                " ranks' logs for the first error, or raise comm.deadline_s",
                rank=self.rank,
                op=what,
            )
        if not self._changed.wait(min(limit_s - waited_s, _WARN_S)):
            waited_s = time.monotonic() - began_s
            if waited_s >= _WARN_S:
                logger.warning("still waiting for %s after %.0f s", what, waited_s)

    def _deliver(self, *events: Event) -> None:
        with self._changed:
            self._inbox.extend(events)
            self._wake()

    def finish(self, handle: RequestHandle) -> None:
        """Mark an operation as done and wake its waiter. Thread-safe."""
        handle.end_span()
        with self._changed:
            handle.done = True
            self._wake()

    def _wake(self) -> None:
        if self._until is None or self._until():
            self._changed.notify_all()

    def _fail(self, error: BaseException) -> None:
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    def _raise_failure(self) -> None:
        if isinstance(self._failure, RankLost):
            raise RankLost
        if self._failure is not None:
            raise ChannelError(
                f"cannot continue at rank {self.rank}: the transport failed with {self._failure!r};"
                " the first error of the job is in the other ranks' logs",
                rank=self.rank,
            ) from self._failure
