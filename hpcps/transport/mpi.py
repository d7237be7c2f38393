"""The MPI transport. One progress thread makes all MPI calls for messages, streams and collectives."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcps.errors import ChannelError
from hpcps.transport.base import NO_BYTES, Array, Bytes, Done, Place, Transport
from hpcps.transport.chunking import pieces
from hpcps.transport.collectives import Collectives, WorkerComms
from hpcps.transport.device_memory import is_built_for_devices, reads_devices
from hpcps.transport.link import EmulatedLink
from hpcps.transport.messages import Messenger
from hpcps.transport.progress_thread import Backoff, Operation, ProgressThread
from hpcps.transport.requests import Requests
from hpcps.transport.script_world import all_ranks
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.streams import Streams
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import Slots, Windows
from hpcps.transport.world import World

__all__ = ["MpiTransport"]

_STOP_S = 10.0
"""Time allowed for the progress thread to stop."""
_ABORT_S = 1.0
"""Time allowed for the progress thread to call Abort. If it has exited, the caller does; if it hangs, no thread may."""


class MpiTransport(Transport):
    """The transport endpoint of this rank. Collective: all ranks construct it.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        memory: this rank's shared memory.
        memory_ids: the result of `Transport.memory_of` for each rank.
        local_peers: the ranks that share memory with this one.
        wakeup: wakes the progress thread.
        backoff: sleep schedule of the progress thread.
        link_bytes_per_s: emulated bandwidth of each worker, per direction; 0 disables emulation.
        slots: the job's RMA windows, if it has any.
    """

    def __init__(
        self,
        world: World,
        workers: Sequence[int],
        *,
        memory: SharedMemory,
        memory_ids: Sequence[int],
        local_peers: PeerWakeups,
        wakeup: WakeupPipe,
        backoff: Backoff,
        link_bytes_per_s: float,
        slots: Slots | None,
    ) -> None:
        super().__init__(world.rank)
        self._world = world
        self._wakeup = wakeup
        self._local_peers = local_peers
        self._memory = memory
        self._memory_ids = memory_ids
        self._workers = tuple(workers)
        self._comms = WorkerComms(world, workers)
        self._num_collectives = 0
        """All-reduces and broadcasts in flight."""
        self._is_built_for_devices = is_built_for_devices()
        self._is_throttled = link_bytes_per_s > 0 and world.rank in workers
        # Open MPI accepts device memory only in blocking reductions
        self.may_reduce_on_device = not world.library.startswith("Open MPI")
        self.requests = Requests()
        self.collectives = Collectives(self.requests)
        self._has_local_peers = bool(local_peers.ranks)
        self.progress = ProgressThread(
            f"hpcps-comm-{world.rank}",
            lambda: self.requests.poll() | self.messenger.send_waiting(),
            has_inflight=lambda: self.messenger.has_inflight or self.collectives.has_inflight or self._is_writing(),
            is_polled=self._is_polled,
            # within a host, each poll advances a collective by only a few small fragments
            is_urgent=lambda: self._has_local_peers and self.collectives.has_inflight and self._is_awaited(),
            wake_interval_s=lambda: self.wake_interval_s if backoff.has_wakeups and self._is_behind_script() else 0.0,
            wakeup=wakeup,
            backoff=backoff,
            on_error=lambda error: self._on_error(error),
        )
        if link_bytes_per_s:
            self.link = EmulatedLink(link_bytes_per_s, self.progress.submit)
        if world.rank in workers:
            self.collectives.join(self._comms.group, sorted(workers))
        self.windows: Windows | None = None
        if slots is not None:
            self.windows = Windows(
                slots, world.data, requests=self.requests, local_peers=local_peers, call=self.progress.call
            )
        self.streams = Streams(world.data, requests=self.requests, local_peers=local_peers, windows=self.windows)
        self.messenger: Messenger = Messenger(
            world.control,
            world.data,
            requests=self.requests,
            memory=memory,
            local_peers=local_peers,
            max_inflight=self.max_inflight,
            kinds=self.kinds,
            deliver=lambda tag, message: self.handlers[tag](message),
            call=self.progress.call,
            windows=self.windows,
            wildcards=world.library.startswith("Open MPI"),  # they fail in MPICH with UCX over TCP
        )

    def start(self, *, is_awaited: Callable[[], bool], on_error: Callable[[BaseException], None]) -> None:
        self._is_awaited = is_awaited
        self._on_error = on_error
        self.progress.start()

    def host_of(self, rank: int) -> str:
        return self._world.ranks[rank].host

    def memory_of(self, rank: int) -> int:
        return self._memory_ids[rank]

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        if when is None:
            self.progress.call(function)
        else:
            self.progress.submit(_once(when, function))

    def send(
        self,
        rank: int,
        tag: Tag,
        head: bytes,
        body: Bytes = NO_BYTES,
        done: Done | None = None,
        *,
        one_sided: bool = False,
    ) -> None:
        self.messenger.send(rank, tag, head, body, done, one_sided=one_sided)

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None = None) -> None:
        if self._is_throttled:
            self.link.upload(buffer.size, partial(self.streams.write, rank, stream, buffer, done))
        else:
            self.streams.write(rank, stream, buffer, done)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        late = (lambda size: self.link.download(size, partial(done, size))) if self._is_throttled else done
        self.streams.read(rank, stream, buffer, late)

    def cancel_reads(self, stream: Stream) -> None:
        self.streams.cancel_reads(stream)

    def limit_writes(self, num_bytes: int) -> None:
        self.streams.limit_bytes = num_bytes

    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None = None) -> None:
        self.collectives.reduce(buffer, done, root=root)

    def allreduce(self, buffer: Array, done: Callable[[], None], *, everyone: bool) -> None:
        self._in_pieces(buffer, partial(self._comms.allreduce, everyone=everyone), done)

    def broadcast(self, buffer: Bytes, done: Callable[[], None], *, root: int) -> None:
        self._in_pieces(buffer, partial(self._comms.broadcast, root=self._workers.index(root)), done)

    def regroup(self, groups: Sequence[Sequence[int]], done: Callable[[], None]) -> None:
        color = next(index for index, group in enumerate(groups) if self.rank in group)
        self._comms.regroup(color)
        self.collectives.join(self._comms.group, sorted(groups[color]))
        done()

    def reads_devices(self, enter: Callable[[Bytes], Any]) -> bool:
        return self._is_built_for_devices and reads_devices(enter)

    def allocate(self, num_bytes: int) -> Bytes:
        return self._memory.allocate(num_bytes) if self._has_local_peers else super().allocate(num_bytes)

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        if rank not in self._local_peers.ranks:  # not pooled: the body is read once, and large ones are rare
            return super().borrow(rank, num_bytes)
        buffer = self.messenger.buffers.take(num_bytes)
        return buffer[:num_bytes], partial(self.messenger.buffers.give, buffer)

    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        shared = self._memory.allocate(max(1, num_bytes))
        place = self._memory.place_of(shared)
        assert place is not None  # it was just allocated there
        return shared[:num_bytes], place

    def attach(self, place: Place, num_bytes: int) -> Bytes:
        return self._memory.read(place, num_bytes)

    def drain(self, discard_messages: Callable[[], None], done: Callable[[], None]) -> None:
        self.progress.submit(self._drain(discard_messages, done))

    def _drain(self, discard_messages: Callable[[], None], done: Callable[[], None]) -> Operation:
        control = self._world.control
        yield from self._completion(control.Ibarrier())
        self.streams.close()
        discard_messages()
        if self.windows is not None:
            self.windows.drain()
        while not self.messenger.is_idle or self._is_writing():
            yield False
        yield from self._completion(control.Ibarrier())
        # A message that arrives after its receive was cancelled stays in the MPI library, where it disturbs the next
        # communicator that reuses the freed one's id. So receive everything that was sent first.
        expected = np.zeros_like(self.messenger.sent)
        exchange = control.Ialltoall([self.messenger.sent, 1, MPI.INT64_T], [expected, 1, MPI.INT64_T])
        yield from self._completion(exchange)
        while (self.messenger.received < expected).any():
            yield False
        self.requests.cancel()
        if self.windows is not None:
            self.windows.free()
        done()

    def _completion(self, request: MPI.Request) -> Operation:
        statuses: list[MPI.Status] = []
        self.requests.add(request, statuses.append)
        while not statuses:
            yield False

    def close(self) -> None:
        if not self.progress.stop(_STOP_S):
            raise ChannelError(
                f"cannot shut down rank {self.rank}: the progress thread hangs; see its stack", rank=self.rank
            )
        self._wakeup.close()
        self._local_peers.close()
        self.collectives.leave()
        self._world.control.Free()
        self._world.data.Free()
        self._comms.free()

    def abort(self, code: int) -> None:
        self.progress.call(lambda: all_ranks().Abort(code))
        if self.progress.stop(_ABORT_S):
            all_ranks().Abort(code)
        os._exit(code)

    def _is_writing(self) -> bool:
        return self.streams.has_inflight or (self.windows is not None and self.windows.has_inflight)

    def _is_behind_script(self) -> bool:
        """Return whether chunks stream while the script computes, so that nobody on this rank waits for them."""
        return self.streams.has_inflight and not self._is_awaited()

    def _is_polled(self) -> bool:
        """Return whether intra-node MPI traffic is in flight; it triggers no wakeup."""
        is_putting = self.windows is not None and self.windows.is_polled
        is_reducing = self.collectives.has_inflight or self._num_collectives > 0
        return self.streams.num_local > 0 or is_putting or (self._has_local_peers and is_reducing)

    def _in_pieces(self, buffer: Array, start: Callable[[Array], MPI.Request], done: Callable[[], None]) -> None:
        """Run a collective in pieces. All start together, because other ranks may start the next collective sooner."""

        def finish(_kept: Array = buffer) -> None:  # mpi4py's request of a reduction does not keep it alive
            self._num_collectives -= 1
            done()

        self._num_collectives += 1
        starts = [partial(start, piece) for piece in pieces(buffer)]
        self.requests.add_batch(starts, finish, max_inflight=len(starts))


def _once(when: Callable[[], bool], function: Callable[[], None]) -> Operation:
    while not when():
        yield False
    function()
