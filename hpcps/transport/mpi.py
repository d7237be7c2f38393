"""The MPI transport. One progress thread makes all MPI calls for messages, streams and collectives."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

import numpy as np
from mpi4py import MPI

from hpcps.core.config import CommConfig
from hpcps.errors import ChannelError
from hpcps.transport.base import NO_BYTES, Array, Bytes, Done, Place, Transport
from hpcps.transport.collectives import Collectives
from hpcps.transport.device_memory import is_built_for_devices, reads_devices
from hpcps.transport.in_order import InOrder
from hpcps.transport.intra_node import find_intra_node
from hpcps.transport.link import EmulatedLink
from hpcps.transport.messages import Messenger
from hpcps.transport.progress_thread import Backoff, ProgressThread
from hpcps.transport.requests import Requests
from hpcps.transport.script_world import all_ranks
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.streams import Streams
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.timeline import nothing
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import Windows, open_windows
from hpcps.transport.world import World, gather_values

__all__ = ["MpiTransport"]

_T = TypeVar("_T")

_STOP_S = 10.0
"""Time allowed for the progress thread to stop."""
_ABORT_S = 1.0
"""Time allowed for the progress thread to call Abort. If it has exited, the caller does; if it hangs, no thread may."""
_URGENT_S = 0.05
"""Busy polling stops after this long without progress: the thread then waits for a straggler, which may need the core.
"""
_REMIND_S = 0.002
"""Interval of the wakeups for a rank of this host to which a write is in flight."""


class MpiTransport(Transport):
    """The transport endpoint of this rank. Collective: all ranks construct it, with the same arguments.

    It finds the ranks that share memory, and creates the RMA windows. The links are probed until `begin_job`.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        settings: the ``comm`` settings.

    Attributes:
        why_no_windows: why one-sided pushes are unavailable; empty if the job has RMA windows.

    Raises:
        ChannelError: one-sided pushes are requested, but RMA windows are unavailable.
    """

    def __init__(self, world: World, workers: Sequence[int], settings: CommConfig) -> None:
        super().__init__(world.rank)
        self._world = world
        self._memory = memory = SharedMemory()
        self._wakeup = wakeup = WakeupPipe()
        pipes = find_intra_node(world, memory, wakeup.write_fd) if settings.mode != "messages" else {}
        self._backoff = Backoff(settings.poll_max_s)
        self._memory_ids = gather_values(world.control, min([world.rank, *pipes]), int)
        spans_hosts = len(set(self._memory_ids)) > 1
        windows = _why_no_windows(settings.mode, spans_hosts=spans_hosts) or open_windows(world, workers)
        self.why_no_windows = windows if isinstance(windows, str) else ""
        if self.why_no_windows and settings.mode == "rma":
            raise ChannelError(f"cannot accept comm.mode=rma: {windows}; use --comm-mode auto", rank=world.rank)
        self._local_peers = peers = PeerWakeups(pipes)
        self._is_built_for_devices = is_built_for_devices()
        self._is_worker = world.rank in workers
        self._is_throttled = self._has_job = False
        # Open MPI accepts device memory only in blocking reductions
        self.may_reduce_on_device = not world.library.startswith("Open MPI")
        self._requests = requests = Requests()
        self._collectives = Collectives(world, workers, requests)
        self._progress = ProgressThread(f"hpcps-comm-{world.rank}", wakeup, self._advance)
        self._progressed_s = self._woken_s = self._reminded_s = 0.0
        self._windows = None
        if not isinstance(windows, str):
            self._windows = Windows(windows, world, workers, requests=requests, local_peers=peers)
        self._streams = Streams(world.data, requests=requests, local_peers=peers, windows=self._windows)
        self._messenger = Messenger(
            self, world, requests=requests, memory=memory, local_peers=peers, streams=self._streams
        )

    def start(self, *, is_awaited: Callable[[], bool], on_error: Callable[[BaseException], None]) -> None:
        self._is_awaited = is_awaited
        self._progress.start(on_error)

    def share_first(self, own: _T | None, kind: type[_T], found: list[_T], done: Done) -> None:
        """Append the value of rank 0 to ``found``, and serve requests until then. Collective: all ranks."""

        def gather() -> None:
            values = [own] if self.rank == 0 else []
            found.extend(gather_values(self._world.control, values, list[kind])[0])  # type: ignore[valid-type, arg-type]
            done()

        self.call(gather, when=self._world.control.Ibarrier().Test)

    def begin_job(self, *, is_by_kernel: bool, link_bytes_per_s: float) -> None:
        """End the probes of the links. Main thread.

        Args:
            is_by_kernel: no traffic between hosts bypasses the kernel.
            link_bytes_per_s: emulated bandwidth of each worker, per direction; 0 disables emulation.
        """
        # Local peers notify this rank of every arrival, and the kernel does for other hosts, unless the network
        # bypasses it or the MPI library has no event loops.
        world = self._world
        hears_others = len(world.host_leaders) == 1 or (is_by_kernel and bool(world.event_loops))
        if hears_others and len(self._local_peers.ranks) == len(world.local_ranks) - 1:
            self._wakeup.add(world.event_loops)
            self._backoff.has_wakeups = True
        if link_bytes_per_s:
            self.link = EmulatedLink(link_bytes_per_s, up=InOrder(self).call, down=InOrder(self).call)
            self._is_throttled = self._is_worker
        self._has_job = True

    def host_of(self, rank: int) -> str:
        return self._world.ranks[rank].host

    def memory_of(self, rank: int) -> int:
        return self._memory_ids[rank]

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        self._progress.call(function, when=when)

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
        self._messenger.send(rank, tag, head, body, done, one_sided=one_sided, released=released)

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Done = nothing) -> None:
        if self._is_throttled:
            self.link.upload(buffer.size, partial(self._streams.write, rank, stream, buffer, done))
        else:
            self._streams.write(rank, stream, buffer, done)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        late = (lambda size: self.link.download(size, partial(done, size))) if self._is_throttled else done
        self._streams.read(rank, stream, buffer, late)

    def cancel_reads(self, stream: Stream) -> None:
        self._streams.cancel_reads(stream)

    def limit_writes(self, num_bytes: int) -> None:
        self._streams.queue.limit = num_bytes

    def reduce(self, buffer: Array, done: Done, *, root: int | None = None) -> None:
        self._collectives.reduce(buffer, done, root=root)

    def allreduce(self, buffer: Array, done: Done, *, everyone: bool) -> None:
        self._collectives.allreduce(buffer, done, everyone=everyone)

    def broadcast(self, buffer: Bytes, done: Done, *, root: int) -> None:
        self._collectives.broadcast(buffer, done, root=root)

    def regroup(self, groups: Sequence[Sequence[int]], done: Done) -> None:
        self._collectives.join(next(group for group in groups if self.rank in group))
        done()

    def reads_devices(self, enter: Callable[[Bytes], Any]) -> bool:
        return self._is_built_for_devices and reads_devices(enter)

    def allocate(self, num_bytes: int) -> Bytes:
        return self._memory.allocate(num_bytes) if self._local_peers.ranks else super().allocate(num_bytes)

    def borrow(self, rank: int, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        # A body for another host is not pooled: it is read once, and large ones are rare.
        return self._memory.borrow(num_bytes) if rank in self._local_peers.ranks else super().borrow(rank, num_bytes)

    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        shared = self._memory.allocate(max(1, num_bytes))
        place = self._memory.place_of(shared)
        assert place is not None  # it was just allocated there
        return shared[:num_bytes], place

    def attach(self, place: Place, num_bytes: int) -> Bytes:
        return self._memory.read(place, num_bytes)

    # --- shutdown --------------------------------------------------------------------------------------

    def drain(self, discard_messages: Done, done: Done) -> None:
        self._follow(self._drain(discard_messages, done))

    def _follow(self, conditions: Iterator[Callable[[], bool]]) -> None:
        if condition := next(conditions, None):
            self.call(partial(self._follow, conditions), when=condition)

    def _drain(self, discard_messages: Done, done: Done) -> Iterator[Callable[[], bool]]:
        """Yield each condition to wait for."""
        control = self._world.control
        messenger = self._messenger
        yield control.Ibarrier().Test
        self._streams.queue.close()
        discard_messages()
        yield lambda: not (messenger.lent or self._has_inflight())
        yield control.Ibarrier().Test
        # A message that arrives after its receive was cancelled stays in the MPI library, where it disturbs the next
        # communicator that reuses the freed one's id. So receive everything that was sent first.
        expected = np.zeros_like(messenger.sent)
        yield control.Ialltoall([messenger.sent, 1, MPI.INT64_T], [expected, 1, MPI.INT64_T]).Test
        yield lambda: not (self._has_inflight() or (messenger.received < expected).any())
        self._requests.cancel()
        if self._windows is not None:
            self._windows.free()
        done()

    def close(self) -> None:
        if not self._progress.stop(_STOP_S):
            raise ChannelError(
                f"cannot shut down rank {self.rank}: the progress thread hangs; see its stack", rank=self.rank
            )
        self._wakeup.close()
        self._local_peers.close()
        self._collectives.free()
        self._world.control.Free()
        self._world.data.Free()

    def abort(self, code: int) -> None:
        self.call(lambda: all_ranks().Abort(code))
        if self._progress.stop(_ABORT_S):
            all_ranks().Abort(code)
        os._exit(code)

    # --- the progress loop -----------------------------------------------------------------------------

    def _advance(self, has_run: bool) -> None:
        """Poll, and sleep if nothing has happened."""
        progressed = self._requests.poll() or has_run
        now_s = time.monotonic()
        if progressed:
            self._backoff.reset()
            self._progressed_s = now_s
        elif self._is_urgent() and now_s < self._progressed_s + _URGENT_S:
            os.sched_yield()
        else:
            if self._streams.local and now_s > self._reminded_s + _REMIND_S:
                # Without single-copy transfers, a write within a host advances only while both ends poll.
                self._reminded_s = now_s
                for rank in self._streams.local:
                    self._local_peers.notify(rank)
            self._sleep(now_s)

    def _sleep(self, now_s: float) -> None:
        has_new = self._progress.calls.__len__
        has_wakeups = self._backoff.has_wakeups
        is_polled = self._is_polled()
        has_inflight = self._has_inflight() or self._collectives.buckets.num_inflight > 0 or not self._has_job
        # While chunks stream behind the script, nobody on this rank waits for them.
        is_batched = has_wakeups and not is_polled and self._streams.queue.num_inflight > 0 and not self._is_awaited()
        interval_s = self.wake_interval_s * is_batched
        sleep_s = self._backoff.next_s(needs_polling=is_polled, has_inflight=has_inflight)
        if sleep_s > 0:
            deaf_s = self._woken_s + interval_s - now_s
            is_woken = deaf_s > 0 and self._wakeup.wait(deaf_s, unless=has_new, hears_network=False)
            if is_woken or self._wakeup.wait(max(sleep_s, interval_s), unless=has_new):
                self._backoff.on_wakeup()
            self._woken_s = time.monotonic()

    def _is_urgent(self) -> bool:
        """Sleep slows the probes before the job. Within a host, a poll advances a collective by a few fragments."""
        is_reducing = self._collectives.buckets.num_inflight and self._local_peers.ranks and self._is_awaited()
        return bool(is_reducing) or not self._has_job

    def _is_polled(self) -> bool:
        """Return whether something is pending that triggers no wakeup: a condition, or MPI traffic within a host."""
        local = self._local_peers.ranks
        is_reducing = self._collectives.buckets.num_inflight or self._collectives.num_others
        return bool(self._progress.waiting or self._streams.local or (local and is_reducing))

    def _has_inflight(self) -> bool:
        return self._messenger.num_inflight > 0 or self._streams.num_inflight > 0


def _why_no_windows(mode: str, *, spans_hosts: bool) -> str:
    if mode in ("p2p", "messages"):
        return f"comm.mode={mode}"
    return "all ranks share one host" if mode == "auto" and not spans_hosts else ""
