"""The MPI channel: the main thread's calls turn into work of the communication thread, which alone calls MPI."""

from __future__ import annotations

import logging
import math
import os
import struct
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from mpi4py import MPI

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
from hpcps.exchange.sums import Sums
from hpcps.transport.backoff import Backoff
from hpcps.transport.chunking import pieces
from hpcps.transport.device_memory import is_built_for_devices, reads_devices
from hpcps.transport.link import LinkMeter, LinkUse, Throttle
from hpcps.transport.mpi import MpiTransport
from hpcps.transport.progress_thread import Operation
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.tags import Tag
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import Slots
from hpcps.transport.world import World

__all__ = ["MpiChannel"]

logger = logging.getLogger(__name__)

Counts: TypeAlias = npt.NDArray[np.int64]

_STOP_S = 10.0
"""Time for the communication thread to end at close."""
_ABORT_S = 1.0
"""Time for the communication thread to call Abort. Where it has ended, this thread does; where it hangs, nobody can."""
_PARTS_AT_ONCE = 4
"""Parts of sums that one member may have at another: more would only fill its memory."""
_ROOT = struct.Struct("<i")
"""Before the head of an answer: the member that it came to first, -1 on the way from the server."""
_abandoned: list[MPI.Request] = []
"""MPI may still write into the memory that they hold."""


class MpiChannel(Channel):
    """This rank's end of an MPI job.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        memory: this rank's shared memory.
        neighbours: the ranks of this host that can read it.
        deadline_s: longest wait.
        longest_sleep_s: of the communication thread.
        wakeup: wakes the communication thread.
        is_rung: it does so for whatever comes to this rank.
        pushes_at_once: bodies of frames that a server takes in of one worker before it is done with them.
        link_bytes_per_s: rate of an emulated link between workers and servers, in each direction; 0: the real one.
        survives: the job goes on when a rank dies.
        memories: by rank, a number that those have in common which share memory; empty: none do.
        slots: the windows for one-sided pushes; None: the job has none.
    """

    transport: MpiTransport

    def __init__(
        self,
        world: World,
        workers: Sequence[int],
        *,
        memory: SharedMemory,
        neighbours: PeerWakeups,
        deadline_s: float,
        longest_sleep_s: float,
        wakeup: WakeupPipe,
        is_rung: bool,
        pushes_at_once: int,
        link_bytes_per_s: float = 0.0,
        survives: bool = False,
        memories: Sequence[int] = (),
        slots: Slots | None = None,
    ) -> None:
        super().__init__(world.rank, deadline_s=deadline_s)
        self.world = world
        self.links: tuple[HostLink, ...] = ()
        """How each host reaches the first server, as measured at the start."""
        self._memory = memory
        self._neighbours = neighbours
        self._near = neighbours.ranks
        self._workers = tuple(workers)
        self._servers = tuple(rank for rank in range(world.size) if rank not in self._workers)
        self._is_built_for_devices = is_built_for_devices()
        self._is_device_read: bool | None = None
        self._is_closing = False
        self._survives = survives
        works = world.rank in self._workers
        self._worker_comm = world.control.Split(0 if works else MPI.UNDEFINED, world.rank)
        self._group_comm = self._worker_comm.Dup() if works else MPI.COMM_NULL
        self._group_size = len(self._workers)
        self._up, self._down = Throttle(link_bytes_per_s), Throttle(link_bytes_per_s)
        self._pushes = [LinkMeter() for _ in self._servers]
        self._responses = [LinkMeter() for _ in self._servers]
        self._wakeup = wakeup
        self.transport = transport = MpiTransport(
            world,
            memory=memory,
            memories=memories or range(world.size),
            neighbours=neighbours,
            wakeup=wakeup,
            backoff=Backoff(longest_sleep_s, is_rung=is_rung),
            at_once={Tag.PUSH: pushes_at_once, Tag.PART: _PARTS_AT_ONCE},
            kinds={Tag.PUSH: Push, Tag.RESPONSE: PullResponse, Tag.BULK: BulkMessage},
            link_bytes_per_s=link_bytes_per_s if works else 0.0,
            survives=survives,
            slots=slots,
            is_awaited=lambda: bool(self.waits_for),
            on_error=self._fail,
        )
        self._actor, self._requests = transport.actor, transport.requests
        self._messenger, self._streams = transport.letters, transport.streams
        transport.handlers |= dict.fromkeys((Tag.CONTROL, Tag.PUSH, Tag.RESPONSE, Tag.BULK), self._take_in)
        self._sums = Sums(transport)
        self.exchange = Endpoint(transport, timeline=self.timeline)
        if works:
            self._join(self._workers)
        self._actor.start()

    @property
    def slowest_link_bytes_per_s(self) -> float:
        return min((link.bytes_per_s for link in self.links if link.bytes_per_s > 0), default=0.0)

    @property
    def host_names(self) -> Sequence[str]:
        return [link.host for link in self.links]

    @property
    def servers(self) -> Sequence[int]:
        return self._servers

    # --- life ------------------------------------------------------------------------------------------

    def allocate(self, num_bytes: int) -> Bytes:
        return self._memory.allocate(num_bytes) if self._near else super().allocate(num_bytes)

    def close(self) -> None:
        if self._is_closing:
            return
        self._run(self._shut, "all ranks to end", deadline_s=math.inf)
        if not self._actor.stop(_STOP_S):
            raise ChannelError(
                f"cannot end rank {self.rank}: the communication thread hangs; see its stack", rank=self.rank
            )
        self._wakeup.close()
        self._neighbours.close()
        self.transport.collectives.leave()
        for comm in (self._group_comm, self._worker_comm, self.world.control, self.world.data):
            if comm != MPI.COMM_NULL:
                comm.Free()

    def abandon(self) -> None:
        if not self._actor.abandon(_STOP_S):
            raise ChannelError(
                f"cannot leave the job at rank {self.rank}: the communication thread hangs; see its stack",
                rank=self.rank,
            )
        _abandoned.extend(self._requests.under_way)
        self._wakeup.close()
        self._neighbours.close()

    def abort(self, code: int) -> None:
        self._actor.call(lambda: MPI.COMM_WORLD.Abort(code))
        if self._actor.stop(_ABORT_S):
            MPI.COMM_WORLD.Abort(code)
        os._exit(code)

    # --- control and collectives -----------------------------------------------------------------------

    def send(self, rank: int, data: bytes) -> None:
        if rank == self.rank or (rank in self._workers and self.rank in self._workers):
            raise ChannelError(
                f"cannot send a control message from rank {self.rank} to rank {rank}: both work, or it is this rank; go"
                " by way of a server",
                rank=self.rank,
            )
        self.counters.control_messages += 1
        self._actor.call(lambda: self._messenger.send(rank, Tag.CONTROL, data))

    def regroup(self, groups: Sequence[Sequence[int]]) -> None:
        color = next(index for index, group in enumerate(groups) if self.rank in group)

        def operation(handle: RequestHandle) -> Operation:
            old = self._group_comm
            self._group_comm = self._worker_comm.Split(color, self.rank)
            self._join(groups[color])
            old.Free()
            self.finish(handle)
            yield True

        self._run(operation, "the other workers to regroup")

    def sum(
        self,
        buffer: Array,
        root: int,
        *,
        everybody: bool,
        is_there: Callable[[], bool] | None = None,
        by_mpi: bool = False,
    ) -> RequestHandle:
        handle = RequestHandle(self.timeline.begin("reduce", to=root, num_bytes=buffer.nbytes))
        self.counters.reduced_bytes += buffer.nbytes
        if buffer.size == 0 or (self._group_size == 1 and is_there is None):
            handle.done = True
            return handle
        finish = partial(self.finish, handle)
        queue = partial(self._sums.queue, buffer, root, everybody=everybody, is_there=is_there, finish=finish)
        self._actor.call(partial(queue, by_mpi=by_mpi and self._group_size > 1))
        return handle

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        self.counters.reduced_bytes += buffer.nbytes
        datatype, op = {1: (MPI.BYTE, MPI.BOR), 4: (MPI.FLOAT, MPI.SUM), 8: (MPI.DOUBLE, MPI.SUM)}[buffer.itemsize]

        def start(piece: Array) -> MPI.Request:
            comm = self._worker_comm if everyone else self._group_comm
            return comm.Iallreduce(MPI.IN_PLACE, [piece, datatype], op=op)

        return self._in_pieces(buffer, start, size=len(self._workers) if everyone else self._group_size)

    def broadcast(self, buffer: Array, root: int) -> RequestHandle:
        place = self._workers.index(root)

        def start(piece: Array) -> MPI.Request:
            return self._worker_comm.Ibcast([piece, MPI.BYTE], root=place)

        return self._in_pieces(buffer.reshape(-1).view(np.uint8), start, size=len(self._workers))

    # --- frames and answers ----------------------------------------------------------------------------

    def put_to(self, servers: Collection[int]) -> None:
        self.put_targets = self._messenger.put_targets = frozenset(servers)

    @property
    def flush_s(self) -> float:
        return 0.0 if self.transport.windows is None else self.transport.windows.flush_s

    def reduces_on_device(self, enter: Callable[[Bytes], Any]) -> bool:
        # Open MPI takes device memory in blocking reductions only
        return not self.world.library.startswith("Open MPI") and self._reads_device(enter)

    def reach_from_device(self, enter: Callable[[Bytes], Any]) -> frozenset[int]:
        far = frozenset(index for index, rank in enumerate(self._servers) if rank not in self._near)
        return far if far and self._reads_device(enter) else frozenset()

    def _reads_device(self, enter: Callable[[Bytes], Any]) -> bool:
        # where the kernel carries messages, MPI would copy them to the host itself
        past_kernel = any(link.bytes_per_s and not link.interface for link in self.links)
        if self._is_device_read is None:
            self._is_device_read = past_kernel and self._is_built_for_devices and reads_devices(enter)
        if self._is_device_read:
            self._actor.call(lambda: enter(np.zeros(1, np.uint8)))  # MPI needs the device on the thread that calls it
        return self._is_device_read

    def push(self, server: int, head: bytes, payload: Bytes) -> RequestHandle:
        meter, rank, num_bytes = self._pushes[server], self._servers[server], len(head) + payload.size
        handle = RequestHandle(self.timeline.begin("push", to=rank, num_bytes=num_bytes))
        is_lent = rank in self._near and rank not in self.put_targets

        def go(since_s: float) -> None:
            self.counters.pushes += 1
            self.counters.pushed_bytes += num_bytes
            if is_lent:  # where nothing is sent, only an emulated link takes time
                meter.add(num_bytes, began_s=since_s, now_s=time.monotonic())
            self._messenger.send(rank, Tag.PUSH, head, payload, left)

        def left(began_s: float) -> None:
            if not is_lent:
                meter.add(num_bytes, began_s=began_s, now_s=time.monotonic())
            self.finish(handle)

        self._over(self._up, num_bytes, go)
        return handle

    def answer(self, worker: int, head: bytes, values: Array) -> RequestHandle:
        handle = RequestHandle(self.timeline.begin("answer", to=worker, num_bytes=values.nbytes))
        text, body = _ROOT.pack(-1) + head, values.view(np.uint8)
        self._actor.call(lambda: self._messenger.send(worker, Tag.RESPONSE, text, body, lambda _: self.finish(handle)))
        return handle

    def bulk(self, rank: int, head: bytes, body: Array, *, then: Callable[[], None] | None = None) -> None:
        if rank == self.rank or (rank in self._workers and self.rank in self._workers):
            raise ChannelError(
                f"cannot send a parcel from rank {self.rank} to rank {rank}: both work, or it is this rank; go by way"
                " of a server",
                rank=self.rank,
                op="parcel",
            )
        self.counters.bulk_messages += 1
        self.counters.bulk_bytes += len(head) + body.nbytes
        flat = body.reshape(-1).view(np.uint8)
        done = None if then is None else lambda _: then()
        self._actor.call(lambda: self._messenger.send(rank, Tag.BULK, head, flat, done))

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        if not self._messenger.is_near(rank):  # it is read once, and large ones are rare
            return super().borrow(rank, num_bytes)
        whole = self._messenger.buffers.take(num_bytes)
        return whole[:num_bytes], partial(self._messenger.buffers.give, whole)

    def link_use(self, server: int) -> LinkUse:
        return self._pushes[server].use

    def response_use(self, server: int) -> LinkUse:
        return self._responses[server].use

    # --- communication thread --------------------------------------------------------------------------

    def _fail(self, error: BaseException) -> None:
        if self._survives and isinstance(error, MPI.Exception | ChannelError):  # a neighbour's memory goes with it
            logger.info("a rank may be lost: %s", error)
            error = RankLost()
        super()._fail(error)

    def _take_in(self, message: Message) -> None:
        if isinstance(message, PullResponse):
            self._hand_on(message)
        elif isinstance(message, Push | BulkMessage):
            self._put_into_inbox(message)
        else:
            self._put_into_inbox(Control(message.source, message.head + message.body.tobytes()))
            message.release()

    def _hand_on(self, answer: PullResponse) -> None:
        """Give an answer to the other members of the group, each host once, and to this one."""
        (root,) = _ROOT.unpack_from(answer.head)
        answer.head = answer.head[_ROOT.size :]
        first = root < 0
        text = _ROOT.pack(self.rank if first else root) + answer.head
        following = self._ring.following(self.rank, self.rank if first else root)
        answer.hold(len(following))
        turn = self._sums.num_begun  # behind the parts of the sums that others wait for, before those of the next step

        def left(end_span: Callable[[], None], _: float) -> None:
            end_span()
            answer.release()

        for member in following:
            end_span = self.timeline.begin("share", to=member, num_bytes=answer.body.size)
            self._messenger.send(member, Tag.RESPONSE, text, answer.body, partial(left, end_span), turn=turn)
        if not first:
            self._put_into_inbox(answer)
            return
        meter, num_bytes = self._responses[self._servers.index(answer.source)], answer.body.size

        def arrive(since_s: float) -> None:
            meter.add(num_bytes, began_s=min(since_s, answer.began_s or since_s), now_s=time.monotonic())
            self._put_into_inbox(answer)

        self._over(self._down, num_bytes, arrive)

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
        self.transport.collectives.join(self._group_comm, sorted(group))

    def _over(self, link: Throttle, num_bytes: int, go: Callable[[float], None]) -> None:
        """Go on when an emulated link has carried so many bytes; told since when."""

        def operation() -> Operation:
            since_s = time.monotonic()
            over_s = link.reserve(num_bytes, now_s=since_s)
            while time.monotonic() < over_s:
                yield False
            go(since_s)

        if link.is_real:
            self._actor.call(lambda: go(time.monotonic()))
        else:
            self._actor.submit(operation())

    def _in_pieces(self, buffer: Array, start: Callable[[Array], MPI.Request], *, size: int) -> RequestHandle:
        """Carry out a collective in pieces; all begin at once, for other ranks may begin the next collective sooner."""
        handle = RequestHandle()

        def operation() -> Operation:
            starts = [partial(start, piece) for piece in pieces(buffer)]
            self._requests.add_in_turn(starts, lambda: self.finish(handle), at_once=len(starts))
            while self._near and not handle.done:  # what MPI does within a host rings no bell
                yield False

        if size == 1 or buffer.size == 0:
            handle.done = True
        else:
            self._actor.submit(operation())
        return handle

    def _run(
        self, operation: Callable[[RequestHandle], Operation], what: str, *, deadline_s: float | None = None
    ) -> None:
        handle = RequestHandle()
        self._actor.submit(operation(handle))
        self.wait(lambda: handle.done, what, deadline_s=deadline_s)

    def _shut(self, handle: RequestHandle) -> Operation:
        """End together: nobody leaves before everything has come that was sent to it, or is back that it lent."""
        yield from _tested(self.world.control.Ibarrier())
        self._is_closing = True
        self._streams.close()
        for event in self.take():
            if isinstance(event, Message):
                event.release()
        windows = self.transport.windows
        if windows is not None:
            windows.drain()
        while not self._messenger.at_rest or self._streams.moving or (windows is not None and windows.moving):
            yield False
        yield from _tested(self.world.control.Ibarrier())
        yield from self._drain(self._messenger.sent, self._messenger.received)
        self._requests.cancel()
        if windows is not None:
            windows.free()
        self.finish(handle)

    def _drain(self, sent: Counts, received: Counts) -> Operation:
        """Wait until everything has come that other ranks sent to this one. Collective: all ranks.

        A message that comes after its receive was cancelled would stay behind in the library, where it upsets the
        next communicator that gets the number of the freed one.

        Args:
            sent: messages sent to each rank, and none will follow.
            received: messages received from each rank, counted on while this waits.
        """
        expected = np.zeros_like(sent)
        yield from _tested(self.world.control.Ialltoall([sent, 1, MPI.INT64_T], [expected, 1, MPI.INT64_T]))
        while (received < expected).any():
            yield False


def _tested(request: MPI.Request) -> Operation:
    while not request.Test():
        yield False
