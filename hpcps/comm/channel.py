"""The channel: what the runtime asks of a transport. Moves bytes, decides nothing.

One thread uses a channel (the rank's main thread); the transport may work on its own thread behind it.
Calls return at once with a ticket; ``wait`` blocks without burning a core. A buffer that was handed
over belongs to the channel until its ticket is done.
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
"""A wait as long as this is worth a line in the log."""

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
    """An operation under way, and what ends its span of a timeline."""

    __slots__ = ("done", "end_span")

    def __init__(self, end_span: Callable[[], None] = nothing) -> None:
        self.done = False
        self.end_span = end_span


@dataclass(frozen=True, slots=True)
class Control:
    """A control message has come."""

    source: int
    data: bytes
    came_s: float = field(default_factory=time.monotonic, compare=False)


class Push(Message):
    """A worker's frame has come to its server."""

    __slots__ = ()


class PullResponse(Message):
    """A server's answer to a frame of this worker's group has come."""

    __slots__ = ()


class BulkMessage(Message):
    """Something else from another rank has come."""

    __slots__ = ()


Event: TypeAlias = Control | Push | PullResponse | BulkMessage


@dataclass(slots=True)
class Counters:
    """What went over the channel since it opened."""

    pushes: int = 0
    pushed_bytes: int = 0
    responses: int = 0
    response_bytes: int = 0
    reduced_bytes: int = 0
    control_messages: int = 0
    bulk_messages: int = 0
    bulk_bytes: int = 0


class Channel(abc.ABC):
    """A rank's end of the transport.

    Args:
        rank: world rank.
        deadline_s: longest time that one ``wait`` may last.

    Attributes:
        transport: moves this rank's bytes.
        exchange: this rank's part in the two-hop gradient exchange.
        put_targets: servers (world ranks) to which this worker's pushes go one-sided.
        why_no_windows: the reason why no push can; empty: the job has windows.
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
        """What ``wait`` waits for now."""
        self._until: Callable[[], bool] | None = None
        """What ``wait`` waits for: who changes something asks it, so that nobody is woken in vain."""
        self._failure: BaseException | None = None

    @property
    def shares_memory(self) -> bool:
        """True if arrays are handed over by reference: the worker's parameters may be the server's."""
        return False

    @property
    def slowest_link_bytes_per_s(self) -> float:
        """Rate of the slowest link between two hosts, the same on all ranks; 0 on one host."""
        return 0.0

    @property
    def host_names(self) -> Sequence[str]:
        """In the order of their first ranks; empty in one process."""
        return ()

    @property
    @abc.abstractmethod
    def servers(self) -> Sequence[int]:
        """World ranks of the servers."""

    # --- life -------------------------------------------------------------------------------------

    def allocate(self, num_bytes: int) -> Bytes:
        """Zeros for what this rank will send much of: where ranks share a host, the others read it there."""
        return np.zeros(num_bytes, np.uint8)

    @abc.abstractmethod
    def close(self) -> None:
        """Wait for all ranks, then free everything. Collective. A second call does nothing.

        The wait has no deadline: one rank may evaluate the model for hours while the others are done.
        """

    @abc.abstractmethod
    def abort(self, code: int) -> None:
        """End all ranks of the job with an exit code; comes back only where there is no other rank."""

    def lose(self) -> None:
        """Another rank is gone: whoever waits here, or comes to, leaves by ``RankLost``. Any thread."""
        self._fail(RankLost())

    def abandon(self) -> None:
        """After that: leave everything as it is. No other call follows."""
        self._inbox.clear()

    # --- control and collectives ------------------------------------------------------------------

    @abc.abstractmethod
    def send(self, rank: int, data: bytes) -> None:
        """Send a control message; messages of one pair of ranks arrive in order.

        Workers send to servers, servers to workers and to other servers.
        """

    @abc.abstractmethod
    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        """Make the communicator of this worker's group. Collective over the workers. Blocks."""

    @abc.abstractmethod
    def sum(
        self,
        buffer: Array,
        root: int,
        *,
        everybody: bool,
        is_there: Callable[[], bool] | None = None,
        by_mpi: bool = False,
    ) -> RequestHandle:
        """Sum a shard over the group, into the buffer of one member (a world rank) or of all.

        Where the sum does not go the buffer holds anything afterwards. Collective: the members start their sums in the
        same order.

        Args:
            buffer: this member's part.
            root: who gets the sum.
            everybody: so do all others.
            is_there: tells whether a device has filled the buffer, from any thread; None: it is filled.
            by_mpi: by a collective on the group's sub-communicator, else round the ring.
        """

    @abc.abstractmethod
    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        """Sum a small float buffer in place over the group, or one of any size over all workers.

        Of bytes the bits are joined instead. Collective: the members start their reductions in the same order.
        """

    @abc.abstractmethod
    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        """Give all workers the buffer of one worker (a world rank). Collective over the workers."""

    # --- frames and answers -----------------------------------------------------------------------

    def put_to(self, servers: Collection[int]) -> None:
        """Push one-sided to these servers (world ranks) from now on; the job has windows."""
        self.put_targets = frozenset(servers)

    @property
    def flush_s(self) -> float:
        """Time for which ``MPI_Win_flush`` has blocked the progress thread so far."""
        return 0.0

    def reduces_on_device(self, enter: Callable[[Bytes], Any]) -> bool:
        """True if the group's collectives take a device's memory; ``enter`` is that of `reach_from_device`."""
        return False

    def reach_from_device(self, enter: Callable[[Bytes], Any]) -> frozenset[int]:
        """Servers (indices) to which payloads may go from a device's memory; it may take seconds to find out.

        Args:
            enter: copies bytes to the device, which is the thread's current one from then on; it can be pickled.
        """
        return frozenset()

    @abc.abstractmethod
    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        """Send a frame to a server (an index); the payload may be changed once the ticket is done."""

    @abc.abstractmethod
    def answer(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        """Send an answer to a worker (a world rank), which hands it on to its group.

        The values may be changed once the ticket is done.
        """

    @abc.abstractmethod
    def bulk(self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None) -> None:
        """Send bytes of any number: servers to all ranks, workers to servers.

        Parcels of one pair of ranks arrive in order. The body belongs to the channel until it calls ``then``.
        """

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        """Memory for the body of one parcel to a rank, and the ``then`` that gives it back; anything stands in it."""
        return np.empty(num_bytes, np.uint8), lambda: None

    def bulk_parts(self, rank: int, head: bytes, parts: Sequence[Array]) -> None:
        """Send a parcel whose body is these arrays, one after the other; they may be changed at once."""
        flat = [part.reshape(-1).view(np.uint8) for part in parts]
        body, then = self.borrow(rank, sum(part.size for part in flat))
        if flat:
            np.concatenate(flat, out=body)
        self.bulk(rank, head, body, then=then)

    @abc.abstractmethod
    def link_use(self, server: int) -> LinkUse:
        """What this worker pushed to a server (an index) so far, and in what time."""

    @abc.abstractmethod
    def response_use(self, server: int) -> LinkUse:
        """What a server (an index) answered to this worker so far, and in what time it came."""

    # --- waiting -----------------------------------------------------------------------------------

    def take(self) -> list[Event]:
        """All events that have come, oldest first.

        Raises:
            ChannelError: the transport failed; the cause is chained.
        """
        self._raise_failure()
        with self._changed:
            events = list(self._inbox)
            self._inbox.clear()
        return events

    def wait(self, until: Callable[[], bool], what: str, *, deadline_s: float | None = None) -> None:
        """Block until a condition on tickets or on the inbox holds.

        Args:
            until: the condition; called under the channel's lock, so it must be quick.
            what: what is waited for, for the error.
            deadline_s: longest time, the channel's own by default.

        Raises:
            DeadlineError: it took too long; names rank, wait and time.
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
        """How many ``take`` would give."""
        return len(self._inbox)

    def wait_events(self, timeout_s: float) -> None:
        """Block until an event has come or the time is over."""
        with self._changed:
            if not self._inbox and self._failure is None:
                began_s = time.monotonic()
                self._changed.wait(timeout_s)
                self.timeline.add("wait", began_s, what="a message")

    def _sleep(self, what: str, began_s: float, limit_s: float) -> None:
        """Sleep until something changed; for a minute at most, for then somebody may want to know."""
        waited_s = time.monotonic() - began_s
        if waited_s >= limit_s:
            raise DeadlineError(
                f"cannot go on at rank {self.rank}: waited {self.deadline_s:g} s for {what}; look at the other"
                " ranks' logs for the first error, or raise comm.deadline_s",
                rank=self.rank,
                op=what,
            )
        if not self._changed.wait(min(limit_s - waited_s, _WARN_S)):
            waited_s = time.monotonic() - began_s
            if waited_s >= _WARN_S:
                logger.warning("waiting for %s since %.0f s", what, waited_s)

    def _deliver(self, *events: Event) -> None:
        with self._changed:
            self._inbox.extend(events)
            self._wake()

    def finish(self, handle: RequestHandle) -> None:
        """An operation is over: wake whoever waits for it. Any thread."""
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
                f"cannot go on at rank {self.rank}: the transport failed with {self._failure!r};"
                " the first error of the job is in the other ranks' logs",
                rank=self.rank,
            ) from self._failure
