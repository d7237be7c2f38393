"""The MPI channel. It turns calls of the main thread into work for the progress thread, which alone calls MPI."""

from __future__ import annotations

import logging
import math
import struct
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np

from hpcps.comm.channel import (
    Array,
    BulkMessage,
    Bytes,
    Channel,
    Control,
    Event,
    Message,
    PullResponse,
    Push,
    RequestHandle,
)
from hpcps.core.cluster import HostLink
from hpcps.errors import ChannelError, RankLost
from hpcps.exchange.endpoint import Endpoint
from hpcps.exchange.ring import Ring
from hpcps.exchange.small_sums import MAX_BYTES, MAX_MEMBERS, SmallSums
from hpcps.exchange.sums import Sums
from hpcps.transport.backoff import Backoff
from hpcps.transport.chunking import pieces
from hpcps.transport.device_memory import is_built_for_devices, reads_devices
from hpcps.transport.link import LinkMeter, LinkUse, Throttle
from hpcps.transport.mpi import MpiError, MpiTransport
from hpcps.transport.progress_thread import Operation
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.tags import Tag
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import Slots
from hpcps.transport.worker_comms import Request, WorkerComms
from hpcps.transport.world import World

__all__ = ["MpiChannel"]

logger = logging.getLogger(__name__)

_MAX_INFLIGHT_PARTS = 4
"""Unreleased partial sums that a member may hold from another; more would only fill its memory."""
_ROOT = struct.Struct("<i")
"""Prefix of a pull response's header: the member that received it first, or -1 when it comes from the server."""


class MpiChannel(Channel):
    """This rank's channel in an MPI job.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        memory: this rank's shared memory.
        local_peers: the ranks that share memory with this one.
        deadline_s: timeout of one wait.
        longest_sleep_s: longest sleep of the progress thread.
        wakeup: wakes the progress thread.
        has_wakeups: every arrival at this rank triggers a wakeup.
        pushes_at_once: unreleased push bodies that a server may hold from one worker.
        link_bytes_per_s: emulated bandwidth between workers and servers, per direction; 0 disables emulation.
        fault_tolerant: the job continues when a rank dies.
        memory_ids: by rank, an id common to the ranks that share memory; empty if none do.
        slots: the RMA windows for one-sided pushes, if the job has any.
    """

    transport: MpiTransport

    def __init__(
        self,
        world: World,
        workers: Sequence[int],
        *,
        memory: SharedMemory,
        local_peers: PeerWakeups,
        deadline_s: float,
        longest_sleep_s: float,
        wakeup: WakeupPipe,
        has_wakeups: bool,
        pushes_at_once: int,
        link_bytes_per_s: float = 0.0,
        fault_tolerant: bool = False,
        memory_ids: Sequence[int] = (),
        slots: Slots | None = None,
    ) -> None:
        super().__init__(world.rank, deadline_s=deadline_s)
        self.world = world
        self.links: tuple[HostLink, ...] = ()
        """How each host reaches the first server, as measured at start-up."""
        self._memory = memory
        self._local_ranks = local_peers.ranks
        self._workers = tuple(workers)
        self._servers = tuple(rank for rank in range(world.size) if rank not in self._workers)
        self._is_built_for_devices = is_built_for_devices()
        self._is_device_read: bool | None = None
        self._is_closing = False
        self._fault_tolerant = fault_tolerant
        is_worker = world.rank in self._workers
        self._comms = WorkerComms(world, workers)
        self._group_size = len(self._workers)
        self._up, self._down = Throttle(link_bytes_per_s), Throttle(link_bytes_per_s)
        self._pushes = [LinkMeter() for _ in self._servers]
        self._responses = [LinkMeter() for _ in self._servers]
        self.transport = transport = MpiTransport(
            world,
            memory=memory,
            memory_ids=memory_ids or range(world.size),
            local_peers=local_peers,
            wakeup=wakeup,
            backoff=Backoff(longest_sleep_s, has_wakeups=has_wakeups),
            max_inflight={Tag.PUSH: pushes_at_once, Tag.PART: _MAX_INFLIGHT_PARTS},
            kinds={Tag.PUSH: Push, Tag.RESPONSE: PullResponse, Tag.BULK: BulkMessage},
            link_bytes_per_s=link_bytes_per_s if is_worker else 0.0,
            fault_tolerant=fault_tolerant,
            slots=slots,
            is_awaited=lambda: bool(self.waits_for),
            on_error=self._fail,
        )
        self._progress, self._messenger = transport.progress, transport.messenger
        transport.handlers |= dict.fromkeys((Tag.CONTROL, Tag.PUSH, Tag.RESPONSE, Tag.BULK), self._on_message)
        self._sums = Sums(transport)
        self._small_sums: dict[bool, SmallSums] = {}
        """By ``everyone``. A fault-tolerant job keeps MPI's collectives, which fail when a member dies."""
        if 1 < len(workers) <= MAX_MEMBERS and set(workers) <= {world.rank, *self._local_ranks} and not fault_tolerant:
            self._small_sums[False] = SmallSums(transport, workers, tag=Tag.GROUP_SUM)
            self._small_sums[True] = SmallSums(transport, workers, tag=Tag.WORKERS_SUM)
        self.exchange = Endpoint(transport, timeline=self.timeline)
        if is_worker:
            self._join(self._workers)
        self._progress.start()

    @property
    def slowest_link_bytes_per_s(self) -> float:
        return min((link.bytes_per_s for link in self.links if link.bytes_per_s > 0), default=0.0)

    @property
    def host_names(self) -> Sequence[str]:
        return [link.host for link in self.links]

    @property
    def servers(self) -> Sequence[int]:
        return self._servers

    # --- lifecycle -------------------------------------------------------------------------------------

    def allocate(self, num_bytes: int) -> Bytes:
        return self._memory.allocate(num_bytes) if self._local_ranks else super().allocate(num_bytes)

    def close(self) -> None:
        if self._is_closing:
            return

        def discard_messages() -> None:
            self._is_closing = True
            for event in self.take():
                self._put_into_inbox(event)

        self._run(self.transport.drain(discard_messages), "all ranks to end", deadline_s=math.inf)
        self.transport.close()
        self._comms.free()

    def abandon(self) -> None:
        self.transport.abandon()

    def abort(self, code: int) -> None:
        self.transport.abort(code)

    # --- control and collectives -----------------------------------------------------------------------

    def send(self, rank: int, data: bytes) -> None:
        self._check_receiver(rank, "control")
        self.counters.control_messages += 1
        self._progress.call(lambda: self._messenger.send(rank, Tag.CONTROL, data))

    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        color = next(index for index, group in enumerate(groups) if self.rank in group)

        def operation() -> Operation:
            self._comms.regroup(color)
            self._join(groups[color])
            yield from ()

        self._run(operation(), "the other workers to regroup")

    def sum(
        self,
        buffer: Array,
        root: int,
        *,
        all_members: bool,
        is_ready: Callable[[], bool] | None = None,
        by_mpi: bool = False,
    ) -> RequestHandle:
        handle = RequestHandle(self.timeline.begin("reduce", to=root, num_bytes=buffer.nbytes))
        self.counters.reduced_bytes += buffer.nbytes
        if buffer.size == 0 or (self._group_size == 1 and is_ready is None):
            handle.done = True
            return handle
        finish = partial(self.finish, handle)
        queue = partial(self._sums.queue, buffer, root, all_members=all_members, is_ready=is_ready, finish=finish)
        self._progress.call(partial(queue, by_mpi=by_mpi and self._group_size > 1))
        return handle

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        self.counters.reduced_bytes += buffer.nbytes
        size = len(self._workers) if everyone else self._group_size
        if self._small_sums and size == len(self._workers) and 0 < buffer.nbytes <= MAX_BYTES:
            handle = RequestHandle()
            self._progress.call(partial(self._small_sums[everyone].begin, buffer, partial(self.finish, handle)))
            return handle
        return self._in_pieces(buffer, partial(self._comms.allreduce, everyone=everyone), size=size)

    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        start = partial(self._comms.broadcast, root=self._workers.index(root))
        return self._in_pieces(buffer.reshape(-1).view(np.uint8), start, size=len(self._workers))

    # --- pushes, pull responses and bulk messages ------------------------------------------------------
    @property
    def flush_s(self) -> float:
        return 0.0 if self.transport.windows is None else self.transport.windows.flush_s

    def reduces_on_device(self, enter: Callable[[Bytes], Any]) -> bool:
        # Open MPI accepts device memory only in blocking reductions
        return not self.world.library.startswith("Open MPI") and self._reads_device(enter)

    def gpu_direct_servers(self, enter: Callable[[Bytes], Any]) -> frozenset[int]:
        remote = frozenset(index for index, rank in enumerate(self._servers) if rank not in self._local_ranks)
        return remote if remote and self._reads_device(enter) else frozenset()

    def _reads_device(self, enter: Callable[[Bytes], Any]) -> bool:
        # without kernel bypass, MPI would stage device memory through the host itself
        bypasses_kernel = any(link.bytes_per_s and not link.interface for link in self.links)
        if self._is_device_read is None:
            self._is_device_read = bypasses_kernel and self._is_built_for_devices and reads_devices(enter)
        if self._is_device_read:
            self._progress.call(lambda: enter(np.zeros(1, np.uint8)))  # the device must be current on MPI's thread
        return self._is_device_read

    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        meter, rank, num_bytes = self._pushes[server], self._servers[server], len(head) + payload.size
        handle = RequestHandle(self.timeline.begin("push", to=rank, num_bytes=num_bytes))
        one_sided = rank in self.put_targets
        is_shared = rank in self._local_ranks and not one_sided

        def transmit(since_s: float) -> None:
            self.counters.pushes += 1
            self.counters.pushed_bytes += num_bytes
            if is_shared:  # a shared-memory push takes time only on an emulated link
                meter.add(num_bytes, began_s=since_s, now_s=time.monotonic())
            self._messenger.send(rank, Tag.PUSH, head, payload, on_sent, one_sided=one_sided)

        def on_sent(began_s: float) -> None:
            if not is_shared:
                meter.add(num_bytes, began_s=began_s, now_s=time.monotonic())
            self.finish(handle)

        self._throttle(self._up, num_bytes, transmit)
        return handle

    def respond(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        handle = RequestHandle(self.timeline.begin("answer", to=worker, num_bytes=values.nbytes))
        header, body = _ROOT.pack(-1) + head, values.view(np.uint8)
        self._progress.call(
            lambda: self._messenger.send(worker, Tag.RESPONSE, header, body, lambda _: self.finish(handle))
        )
        return handle

    def bulk(self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None) -> None:
        self._check_receiver(rank, "bulk")
        self.counters.bulk_messages += 1
        self.counters.bulk_bytes += len(head) + body.nbytes
        flat = body.reshape(-1).view(np.uint8)
        done = None if then is None else lambda _: then()
        self._progress.call(lambda: self._messenger.send(rank, Tag.BULK, head, flat, done))

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        if rank not in self._local_ranks:  # not pooled: the body is read once, and large ones are rare
            return super().borrow(rank, num_bytes)
        buffer = self._messenger.buffers.take(num_bytes)
        return buffer[:num_bytes], partial(self._messenger.buffers.give, buffer)

    def link_use(self, server: int) -> LinkUse:
        return self._pushes[server].use

    def response_use(self, server: int) -> LinkUse:
        return self._responses[server].use

    def _check_receiver(self, rank: int, op: str) -> None:
        if rank == self.rank or (rank in self._workers and self.rank in self._workers):
            raise ChannelError(
                f"cannot send a {op} message from rank {self.rank} to rank {rank}: both are workers, or the same rank;"
                " send it through a server",
                rank=self.rank,
                op=op,
            )

    # --- progress thread -------------------------------------------------------------------------------

    def _fail(self, error: BaseException) -> None:
        # a ChannelError counts because a dead local peer's shared memory disappears with it
        if self._fault_tolerant and isinstance(error, MpiError | ChannelError):
            logger.info("a rank may be lost: %s", error)
            error = RankLost()
        super()._fail(error)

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
        header = _ROOT.pack(self.rank if first else root) + response.head
        next_ranks = self._ring.next_ranks(self.rank, self.rank if first else root)
        response.hold(len(next_ranks))
        turn = self._sums.num_begun  # after the partial sums that others wait for, before those of the next step

        def on_sent(end_span: Callable[[], None], _: float) -> None:
            end_span()
            response.release()

        for member in next_ranks:
            end_span = self.timeline.begin("share", to=member, num_bytes=response.body.size)
            self._messenger.send(member, Tag.RESPONSE, header, response.body, partial(on_sent, end_span), turn=turn)
        if not first:
            self._put_into_inbox(response)
            return
        meter, num_bytes = self._responses[self._servers.index(response.source)], response.body.size

        def arrive(since_s: float) -> None:
            meter.add(num_bytes, began_s=min(since_s, response.began_s or since_s), now_s=time.monotonic())
            self._put_into_inbox(response)

        self._throttle(self._down, num_bytes, arrive)

    def _put_into_inbox(self, event: Event) -> None:
        if self._is_closing:
            if isinstance(event, Message):
                event.release()
        else:
            self._deliver(event)

    def _join(self, group: Sequence[int]) -> None:
        hosts = {rank: self.world.ranks[rank].host for rank in group}
        self._ring = Ring(sorted(group), hosts)
        self._group_size = len(group)
        self._sums.join(self._ring)
        self.transport.collectives.join(self._comms.group, sorted(group))

    def _throttle(self, link: Throttle, num_bytes: int, transmit: Callable[[float], None]) -> None:
        """Call ``transmit`` with the start time once the emulated link has carried ``num_bytes``."""

        def operation() -> Operation:
            since_s = time.monotonic()
            end_s = link.reserve(num_bytes, now_s=since_s)
            while time.monotonic() < end_s:
                yield False
            transmit(since_s)

        if link.is_real:
            self._progress.call(lambda: transmit(time.monotonic()))
        else:
            self._progress.submit(operation())

    def _in_pieces(self, buffer: Array, start: Callable[[Array], Request], *, size: int) -> RequestHandle:
        """Run a collective in pieces. All start together, because other ranks may start the next collective sooner."""
        handle = RequestHandle()

        def operation() -> Operation:
            starts = [partial(start, piece) for piece in pieces(buffer)]
            self.transport.requests.add_batch(starts, lambda: self.finish(handle), max_inflight=len(starts))
            while self._local_ranks and not handle.done:  # intra-node MPI traffic triggers no wakeup
                yield False

        if size == 1 or buffer.size == 0:
            handle.done = True
        else:
            self._progress.submit(operation())
        return handle

    def _run(self, operation: Operation, what: str, *, deadline_s: float | None = None) -> None:
        """Run an operation on the progress thread and wait for it."""
        handle = RequestHandle()

        def run() -> Operation:
            yield from operation
            self.finish(handle)

        self._progress.submit(run())
        self.wait(lambda: handle.done, what, deadline_s=deadline_s)
