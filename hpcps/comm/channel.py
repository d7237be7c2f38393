"""The channel through which workers and servers communicate, over any `Transport`. It makes no decisions.

Only the rank's main thread uses a channel, which turns its calls into work for the transport's progress thread. Calls
return a request handle immediately. The channel owns a buffer until its handle is done.

A server sends one pull response per group. The member that receives it forwards it around the group's ring of hosts, so
that it crosses each link once.
"""

from __future__ import annotations

import math
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from hpcps.comm.inbox import BulkMessage, Control, Event, Inbox, PullResponse, Push, RequestHandle
from hpcps.core.cluster import HostLink
from hpcps.errors import ChannelError
from hpcps.exchange.endpoint import Endpoint
from hpcps.exchange.ring import Ring
from hpcps.policy.chunk_placement import HostRates
from hpcps.transport.base import Array, Bytes, Message, Transport
from hpcps.transport.chunking import PacedQueue
from hpcps.transport.link import LinkMeter, LinkUse
from hpcps.transport.tags import Tag
from hpcps.transport.timeline import nothing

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

_ROOT = struct.Struct("<i")
"""Prefix of a pull response's header: the member that received it first, or -1 when it comes from the server."""


@dataclass(slots=True)
class Counters:
    """Traffic with the servers since the channel opened."""

    pushed_bytes: int = 0
    response_bytes: int = 0


class Channel(Inbox):
    """One rank's communication endpoint. It starts its transport.

    Args:
        transport: moves this rank's bytes.
        servers: world ranks of the servers.
        workers: world ranks of the workers.
        deadline_s: timeout of one ``wait``.
        max_inflight_pushes: unreleased push bodies that a server may hold from one worker.

    Attributes:
        exchange: this rank's endpoint of the two-hop gradient exchange.
        links: how each host reaches the first server, as measured at start-up; empty within one process.
        rates: the link and the rack of each host by name, from the same measurement; empty on one host.
        survey_s: how long that took.
        put_targets: world ranks of the servers to which this worker pushes one-sided.
        why_no_windows: why one-sided pushes are unavailable; empty if the job has RMA windows.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        servers: Sequence[int],
        workers: Sequence[int],
        deadline_s: float,
        max_inflight_pushes: int = 2,
    ) -> None:
        super().__init__(transport.rank, deadline_s=deadline_s)
        self.transport = transport
        self.servers = tuple(servers)
        self.counters = Counters()
        self.exchange = Endpoint(transport, timeline=self.timeline)
        self.links: tuple[HostLink, ...] = ()
        self.rates: dict[str, HostRates] = {}
        self.survey_s = 0.0
        self.put_targets: frozenset[int] = frozenset()
        self.why_no_windows = "all ranks are threads of one process"
        self._workers = tuple(workers)
        self._group = frozenset(workers)
        self._is_closed = False
        self._discards = False
        self._reads_device: bool | None = None
        self._push_queues = [PacedQueue(max_inflight_pushes) for _ in servers]
        self._bulk_queues: dict[int, PacedQueue] = defaultdict(partial(PacedQueue, 1))
        self._pushes = [LinkMeter() for _ in servers]
        self._responses = [LinkMeter() for _ in servers]
        if self.rank in workers:
            self._join(workers)
        transport.handlers |= dict.fromkeys((Tag.CONTROL, Tag.PUSH, Tag.RESPONSE, Tag.BULK), self._on_message)
        transport.kinds |= {Tag.PUSH: Push, Tag.RESPONSE: PullResponse, Tag.BULK: BulkMessage}
        transport.start(is_awaited=lambda: bool(self.waits_for), on_error=self.interrupt)

    @property
    def shares_memory(self) -> bool:
        """True if arrays are passed by reference, so that worker and server may share the parameters."""
        return self.transport.is_single_process

    @property
    def slowest_link_bytes_per_s(self) -> float:
        """Bandwidth of the slowest link between hosts, the same on all ranks; 0 on one host."""
        return min((link.bytes_per_s for link in self.links if link.bytes_per_s > 0), default=0.0)

    @property
    def host_names(self) -> Sequence[str]:
        """Host names, ordered by their first ranks; empty within one process."""
        return [link.host for link in self.links]

    # --- lifecycle -------------------------------------------------------------------------------------

    def allocate(self, num_bytes: int) -> Bytes:
        """Allocate a zeroed buffer that is sent often. Ranks of the same host read it in place."""
        return self.transport.allocate(num_bytes)

    def close(self) -> None:
        """Wait for all ranks, then free all resources. Collective and idempotent.

        The wait has no timeout: one rank may evaluate the model for hours after the others have finished.
        """
        if self._is_closed:
            return
        self._is_closed = True

        def discard_messages() -> None:
            self._discards = True
            for queue in self._push_queues:
                queue.close()
            while self._inbox:
                self._put_into_inbox(self._inbox.popleft())

        self.run(partial(self.transport.drain, discard_messages), "all ranks to end", deadline_s=math.inf)
        self.transport.close()

    def abort(self, code: int) -> None:
        """Terminate all ranks of the job with an exit code. Returns only if there is no other process."""
        self.transport.abort(code)

    # --- control and collectives -----------------------------------------------------------------------

    def send(self, rank: int, data: bytes) -> None:
        """Send a control message; messages of one pair of ranks arrive in order."""
        self._check_receiver(rank, "control")
        self.transport.call(partial(self.transport.send, rank, Tag.CONTROL, data))

    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        """Create the communicator of this worker's group. Blocking; collective over the workers."""

        def regroup(done: Callable[[], None]) -> None:
            self._join(next(group for group in groups if self.rank in group))
            self.transport.regroup(groups, done)

        self.run(regroup, "the other workers to regroup")

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        """Sum floats in place: a small buffer over the group, or one of any size over all workers.

        Bytes are combined by bitwise OR instead. Collective: all members start their reductions in the same order.
        """
        size = len(self._workers) if everyone else len(self._group)
        return self._collective(buffer, partial(self.transport.allreduce, everyone=everyone), size=size)

    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        """Broadcast the buffer of the worker with world rank ``root``. Collective over the workers."""
        return self._collective(_bytes(buffer), partial(self.transport.broadcast, root=root), size=len(self._workers))

    # --- pushes, pull responses and bulk messages ------------------------------------------------------

    def put_to(self, servers: Collection[int]) -> None:
        """Push one-sided to these servers (world ranks) from now on. Requires RMA windows."""
        self.put_targets = frozenset(servers)

    def reduces_on_device(self, enter: Callable[[Bytes], Any]) -> bool:
        """Return whether the group's collectives accept device memory. For ``enter`` see `gpu_direct_servers`."""
        return self.transport.may_reduce_on_device and self._can_read_device(enter)

    def gpu_direct_servers(self, enter: Callable[[Bytes], Any]) -> frozenset[int]:
        """Return the indices of the servers to which payloads can be sent from device memory. May take seconds.

        Args:
            enter: picklable; copies bytes to the device and makes it the calling thread's current device.
        """
        remote = frozenset(index for index, rank in enumerate(self.servers) if not self._is_local(rank))
        return remote if remote and self._can_read_device(enter) else frozenset()

    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        """Send a frame to a server (by index). The payload is free once the handle is done."""
        meter = self._pushes[server]
        rank = self.servers[server]
        num_bytes = len(head) + payload.size
        handle = RequestHandle(self.timeline.begin("push", to=rank, num_bytes=num_bytes))
        one_sided = rank in self.put_targets
        is_shared = self._is_local(rank) and not one_sided
        self.counters.pushed_bytes += num_bytes  # now, because the step may end before the push leaves

        def start(released: Callable[[], None]) -> None:
            self.transport.link.upload(num_bytes, partial(transmit, released, time.monotonic()))

        def transmit(released: Callable[[], None], since_s: float) -> None:
            if is_shared:  # a shared-memory push takes time only on an emulated link
                meter.add(num_bytes, began_s=since_s, now_s=time.monotonic())
            done = partial(on_sent, time.monotonic())
            self.transport.send(rank, Tag.PUSH, head, payload, done, one_sided=one_sided, released=released)

        def on_sent(began_s: float) -> None:
            if not is_shared:
                meter.add(num_bytes, began_s=began_s, now_s=time.monotonic())
            self.finish(handle)

        self.transport.call(partial(self._push_queues[server].add, 1, start))
        return handle

    def respond(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        """Send a pull response to a worker (by world rank), which forwards it to its group.

        The values may be changed once the handle is done.
        """
        handle = RequestHandle(self.timeline.begin("answer", to=worker, num_bytes=values.nbytes))
        send = partial(self.transport.send, worker, Tag.RESPONSE, _ROOT.pack(-1) + head, _bytes(values))
        self.transport.call(partial(send, partial(self.finish, handle)))
        return handle

    def bulk(
        self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None, blocks: bool = False
    ) -> None:
        """Send a bulk message of any size to another rank. With ``blocks``, later ones wait until that releases it.

        Bulk messages of one pair of ranks arrive in order. The channel owns the body until it calls ``then``.
        """
        self._check_receiver(rank, "bulk")

        def start(released: Callable[[], None]) -> None:
            on_release = released if blocks else nothing
            self.transport.send(rank, Tag.BULK, head, _bytes(body), then or nothing, released=on_release)

        self.transport.call(partial(self._bulk_queues[rank].add, blocks, start))

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        """Return an uninitialized body for one bulk message to ``rank``, and the ``then`` callback that frees it."""
        return self.transport.borrow(rank, num_bytes)

    def bulk_parts(self, rank: int, head: bytes, parts: Sequence[Array]) -> None:
        """Send the concatenation of ``parts`` as a bulk message. They are copied, so they may be reused at once."""
        flat = [_bytes(part) for part in parts]
        body, then = self.borrow(rank, sum(part.size for part in flat))
        if flat:
            np.concatenate(flat, out=body)
        self.bulk(rank, head, body, then=then)

    def link_use(self, server: int) -> LinkUse:
        """Return the size and duration of this worker's pushes to a server (by index) so far."""
        return self._pushes[server].use

    def response_use(self, server: int) -> LinkUse:
        """Return the size and duration of the pull responses from a server (by index) so far."""
        return self._responses[server].use

    # --- internals -------------------------------------------------------------------------------------

    def _is_local(self, rank: int) -> bool:
        return self.transport.memory_of(rank) == self.transport.memory_of(self.rank)

    def _can_read_device(self, enter: Callable[[Bytes], Any]) -> bool:
        if self._reads_device is None:
            # without kernel bypass, MPI would stage device memory through the host itself
            bypasses_kernel = any(link.bytes_per_s and not link.interface for link in self.links)
            self._reads_device = bypasses_kernel and self.transport.reads_devices(enter)
        if self._reads_device:
            self.transport.call(lambda: enter(np.zeros(1, np.uint8)))  # the device must be current on MPI's thread
        return self._reads_device

    def _check_receiver(self, rank: int, op: str) -> None:
        if rank == self.rank and not self.shares_memory:
            raise ChannelError(
                f"cannot send a {op} message from rank {self.rank} to itself",
                rank=self.rank,
                op=op,
            )

    def _collective(
        self, buffer: Array, start: Callable[[Array, Callable[[], None]], None], *, size: int
    ) -> RequestHandle:
        handle = RequestHandle()
        if size == 1 or buffer.size == 0:
            handle.done = True
        else:
            self.transport.call(partial(start, buffer, partial(self.finish, handle)))
        return handle

    def run(self, start: Callable[[Callable[[], None]], None], what: str, *, deadline_s: float | None = None) -> None:
        """Start an operation on the progress thread, and wait until it calls back."""
        handle = RequestHandle()
        self.transport.call(partial(start, partial(self.finish, handle)))
        self.wait(lambda: handle.done, what, deadline_s=deadline_s)

    # --- progress thread -------------------------------------------------------------------------------

    def _on_message(self, message: Message) -> None:
        if isinstance(message, PullResponse):
            self._forward(message)
        elif isinstance(message, Push | BulkMessage):
            self._put_into_inbox(message)
        else:
            self._put_into_inbox(Control(message.source, message.head + message.body.tobytes()))
            message.release()

    def _forward(self, response: PullResponse) -> None:
        """Forward a pull response within the group, once per host, and deliver it to this rank."""
        (root,) = _ROOT.unpack_from(response.head)
        response.head = response.head[_ROOT.size :]
        first = root < 0
        root = self.rank if first else root
        header = _ROOT.pack(root) + response.head
        # A response that a newer one overtook may outlive its group. Nobody waits for it then.
        next_ranks = self._ring.next_ranks(self.rank, root) if root in self._group else []
        response.hold(len(next_ranks))

        def on_sent(end_span: Callable[[], None]) -> None:
            end_span()
            response.release()

        for member in next_ranks:
            end_span = self.timeline.begin("share", to=member, num_bytes=response.body.size)
            self.transport.send(member, Tag.RESPONSE, header, response.body, partial(on_sent, end_span))
        if not first:
            self._put_into_inbox(response)
            return
        meter = self._responses[self.servers.index(response.source)]
        began_s = response.began_s or time.monotonic()

        def arrive() -> None:
            meter.add(response.body.size, began_s=began_s, now_s=time.monotonic())
            self._put_into_inbox(response)

        self.transport.link.download(response.body.size, arrive)

    def _put_into_inbox(self, event: Event) -> None:
        if not self._discards:
            self._deliver(event)
        elif isinstance(event, Message):
            event.release()

    def _join(self, group: Sequence[int]) -> None:
        self._ring = Ring(sorted(group), {rank: self.transport.host_of(rank) for rank in group})
        self._group = frozenset(group)


def _bytes(array: Array) -> Bytes:
    return array.reshape(-1).view(np.uint8)
