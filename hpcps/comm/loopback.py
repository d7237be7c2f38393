"""The in-process channel. A hub connects the channels of one process, one per role and rank.

It serves world size 1, without threads or copies: a waiting worker runs the server loop itself. It is also the test bed
for all higher layers: ranks are threads, and the hub can delay, drop, repeat and reorder frames and responses.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from hpcps.comm.channel import Array, BulkMessage, Bytes, Channel, Control, PullResponse, Push, RequestHandle
from hpcps.comm.hub import Contribution, Faults, Hub
from hpcps.errors import ChannelError, DeadlineError
from hpcps.exchange.endpoint import Endpoint
from hpcps.exchange.ring import Ring
from hpcps.exchange.sums import Sums
from hpcps.transport.link import NO_USE, LinkUse
from hpcps.transport.loopback import LoopbackTransport

__all__ = ["Faults", "Hub", "LoopbackChannel"]

_MAX_INFLIGHT_PUSHES = 2
"""Unreleased frames that a server may hold from one worker."""


@dataclass(slots=True)
class _PushQueue:
    """A worker's frames to one server."""

    waiting: deque[Callable[[], None]] = field(default_factory=deque)
    num_held: int = 0
    use: LinkUse = NO_USE


class LoopbackChannel(Channel):
    """One channel of a hub.

    Args:
        hub: connects the channels.
        rank: world rank.
        serves: True for a server's channel. At world size 1, rank 0 has one channel of each role.
        deadline_s: timeout of one wait.
    """

    def __init__(self, hub: Hub, rank: int, *, serves: bool, deadline_s: float = 60.0) -> None:
        super().__init__(rank, deadline_s=deadline_s)
        self._hub = hub
        self._serves = serves
        self._queues: dict[int, _PushQueue] = {}
        self._sequence: dict[object, itertools.count[int]] = {}
        self._generation = 0
        self.transport = LoopbackTransport(hub.fabric, rank, reduce=self._reduce)
        self.exchange = Endpoint(self.transport, timeline=self.timeline)
        self._sums = Sums(self.transport)
        self._ring_of: tuple[int, list[int]] = -1, []
        """Generation and members of the group that the current ring was built for."""
        hub.join(self, serves=serves)

    @property
    def shares_memory(self) -> bool:
        """True at world size 1."""
        return self._hub.shared_memory

    @property
    def servers(self) -> Sequence[int]:
        return self._hub.servers

    def close(self) -> None:
        self._hub.ends.pop(("server" if self._serves else "worker", self.rank), None)

    def abort(self, code: int) -> None:
        for end in list(self._hub.ends.values()):
            end._fail(
                ChannelError(f"cannot continue: rank {self.rank} aborted the job with code {code}", rank=self.rank)
            )

    # --- control and collectives -----------------------------------------------------------------------

    def send(self, rank: int, data: bytes) -> None:
        ends = self._hub.ends
        end = ends.get(("worker" if self._serves else "server", rank))
        if self._serves and end is None and rank != self.rank:
            end = ends.get(("server", rank))
        self.counters.control_messages += 1
        if end is not None:
            end._deliver(Control(self.rank, data))

    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        handle = RequestHandle()

        def adopt(_: list[Array]) -> None:
            self._hub.groups = [list(group) for group in groups]

        contribution = Contribution(np.empty(0), adopt, lambda: self.finish(handle))
        self._hub.meet(("regroup", self._next("regroup")), self._hub.workers, rank=self.rank, contribution=contribution)
        self.wait(lambda: handle.done, "the other workers to regroup")
        self._generation += 1

    def sum(
        self,
        buffer: Array,
        root: int,
        *,
        all_members: bool,
        is_ready: Callable[[], bool] | None = None,
        by_mpi: bool = False,
    ) -> RequestHandle:
        """Members that do not get the sum find NaN in their buffer, which exposes invalid reads."""
        self.counters.reduced_bytes += buffer.nbytes
        handle, members = RequestHandle(), self._group()

        def finish() -> None:
            if not all_members and root != self.rank:
                buffer[...] = np.nan
            self.finish(handle)

        def begin() -> None:
            if self._ring_of != (self._generation, members):
                self._ring_of = self._generation, members
                self._sums.join(Ring(members, {rank: str(self._hub.fabric.hosts.get(rank)) for rank in members}))
            self._sums.queue(buffer, root, all_members=all_members, is_ready=is_ready, finish=finish, by_mpi=by_mpi)

        self.transport.call(begin)
        return handle

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        self.counters.reduced_bytes += buffer.nbytes
        members = self._hub.workers if everyone else self._group()

        def add(buffers: list[Array]) -> None:
            total = np.bitwise_or.reduce(buffers) if buffer.itemsize == 1 else _total(buffers)
            for each in buffers:
                each[...] = total

        return self._collective(("everyone",) if everyone else self._group_name(members), members, buffer, add)

    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        members = self._hub.workers
        place = members.index(root)

        def copy_root(buffers: list[Array]) -> None:
            for each in buffers:
                if each is not buffers[place]:
                    each[...] = buffers[place]

        return self._collective(("everyone",), members, buffer, copy_root)

    # --- pushes, pull responses and bulk messages ------------------------------------------------------

    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        handle = RequestHandle()
        began_s = time.monotonic()
        shared = self._hub.shared_memory
        body = _bytes(payload if shared else payload.copy())
        num_bytes = len(head) + payload.nbytes
        queue = self._queues.setdefault(server, _PushQueue())
        rank = self._hub.servers[server]

        def transmit() -> None:
            end = self._hub.ends.get(("server", rank))
            if end is not None:  # after a late ack the server may have exited; nothing waits for this frame then
                push = Push(self.rank, head, body, lambda: self._hub.deliver(lambda: self._on_released(queue, handle)))
                self._hub.deliver(lambda: end._deliver(push), repeatable=True)

        with self._hub.lock:
            frames, total_bytes, busy_s = queue.use
            queue.use = LinkUse(frames + 1, total_bytes + num_bytes, busy_s + time.monotonic() - began_s)
            queue.waiting.append(transmit)
        self.counters.pushes += 1
        self.counters.pushed_bytes += num_bytes
        handle.done = not shared
        self._send_queued(queue)
        return handle

    def respond(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        handle = RequestHandle()
        handle.done = True
        group = next(group for group in self._hub.groups if worker in group)
        for rank in group:
            body = _bytes(values if self._hub.shared_memory else values.copy())
            self._hub.deliver(lambda rank=rank, body=body: self._deliver_response(rank, head, body))  # type: ignore[misc]
        return handle

    def bulk(self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None) -> None:
        self.counters.bulk_messages += 1
        self.counters.bulk_bytes += len(head) + body.nbytes
        name = "worker" if self._serves and rank in self._hub.workers else "server", rank

        def arrive() -> None:
            end = self._hub.ends.get(name)
            if end is not None:
                end._deliver(BulkMessage(self.rank, head, _bytes(body).copy()))
            if then is not None:
                then()

        self._hub.deliver_in_order(self.rank, rank, arrive)

    def link_use(self, server: int) -> LinkUse:
        return self._queues[server].use if server in self._queues else NO_USE

    def response_use(self, server: int) -> LinkUse:
        return NO_USE

    def wait(self, until: Callable[[], bool], what: str, *, deadline_s: float | None = None) -> None:
        turn = self._hub.run_server_once
        if turn is None or self._serves:
            super().wait(until, what, deadline_s=deadline_s)
            return
        end_s = time.monotonic() + (self.deadline_s if deadline_s is None else deadline_s)
        while not until():
            if not turn() and time.monotonic() > end_s:
                raise DeadlineError(f"cannot continue: waited for {what}; the only process has nothing to do", op=what)

    # --- internals -------------------------------------------------------------------------------------

    def _reduce(self, buffer: Array, root: int | None, done: Callable[[], None]) -> None:
        members = self._group()
        name = "buckets", *self._group_name(members)

        def add(buffers: list[Array]) -> None:
            total = _total([np.asarray(each) for each in buffers])
            for member, each in zip(sorted(members), buffers, strict=True):
                if root in (None, member):
                    each[:] = total

        self._hub.meet((*name, self._next(name)), members, rank=self.rank, contribution=Contribution(buffer, add, done))

    def _deliver_response(self, rank: int, head: bytes, body: Bytes) -> None:
        end = self._hub.ends.get(("worker", rank))
        if end is not None:
            end._deliver(PullResponse(self.rank, head, body))

    def _send_queued(self, queue: _PushQueue) -> None:
        """Send queued frames while the server is below its limit."""
        while True:
            with self._hub.lock:
                if not queue.waiting or queue.num_held >= _MAX_INFLIGHT_PUSHES:
                    return
                transmit = queue.waiting.popleft()
                queue.num_held += 1
            transmit()

    def _on_released(self, queue: _PushQueue, handle: RequestHandle) -> None:
        """Handle the server's release of a frame."""
        with self._hub.lock:
            queue.num_held -= 1
        self.finish(handle)
        self._send_queued(queue)

    def _collective(
        self, name: tuple[object, ...], members: Sequence[int], buffer: Array, combine: Callable[[list[Array]], None]
    ) -> RequestHandle:
        handle = RequestHandle()
        if len(members) == 1:
            handle.done = True
            return handle
        contribution = Contribution(buffer, combine, lambda: self.finish(handle))
        self._hub.meet((*name, self._next(name)), members, rank=self.rank, contribution=contribution)
        return handle

    def _next(self, name: object) -> int:
        return next(self._sequence.setdefault(name, itertools.count()))

    def _group(self) -> list[int]:
        return next(group for group in self._hub.groups if self.rank in group)

    def _group_name(self, members: list[int]) -> tuple[object, ...]:
        return ("group", self._generation, tuple(members))


def _bytes(array: Array) -> Bytes:
    return array.reshape(-1).view(np.uint8)


def _total(buffers: list[Array]) -> Array:
    total = buffers[0].copy()
    for other in buffers[1:]:
        total += other
    return total
