"""The transport of an MPI job: one progress thread, which alone calls MPI, moves letters, streams and collectives."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from hpcps.transport.backoff import Backoff
from hpcps.transport.base import NO_BYTES, Array, Bytes, Done, Message, Place, Transport
from hpcps.transport.collectives import Collectives
from hpcps.transport.link import Throttle
from hpcps.transport.messages import Messenger
from hpcps.transport.progress_thread import Operation, ProgressThread
from hpcps.transport.requests import Requests
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.streams import Streams
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import Slots, Windows
from hpcps.transport.world import World

__all__ = ["MpiTransport"]


class MpiTransport(Transport):
    """This rank's end. Nothing moves before ``actor.start()``.

    Args:
        world: the opened world.
        memory: this rank's shared memory.
        memories: by rank, what `Transport.memory_of` says.
        neighbours: the ranks of this host that can read it.
        wakeup: wakes the progress thread.
        backoff: how long that sleeps.
        at_once: by tag, bodies that a receiver may hold of one sender at a time.
        kinds: by tag, the class of its letters where it is not `Message`.
        link_bytes_per_s: rate of this rank's emulated link for streams, in each direction; 0: the real one.
        survives: the job goes on when a rank dies.
        slots: the windows of the job; None: it has none.
        is_awaited: tells whether the script's thread is waiting.
        on_error: called once with what ended the progress thread.
    """

    def __init__(
        self,
        world: World,
        *,
        memory: SharedMemory,
        memories: Sequence[int],
        neighbours: PeerWakeups,
        wakeup: WakeupPipe,
        backoff: Backoff,
        at_once: Mapping[Tag, int],
        kinds: Mapping[Tag, type[Message]],
        link_bytes_per_s: float,
        survives: bool,
        slots: Slots | None,
        is_awaited: Callable[[], bool],
        on_error: Callable[[BaseException], None],
    ) -> None:
        super().__init__(world.rank)
        self._memory = memory
        self._memories = memories
        self._up, self._down = Throttle(link_bytes_per_s), Throttle(link_bytes_per_s)
        self._is_real = self._up.is_real
        self.requests = Requests(survives=survives)
        self.collectives = Collectives(self.requests)
        self._has_neighbours = bool(neighbours.ranks)
        self.actor = ProgressThread(
            f"hpcps-comm-{world.rank}",
            lambda: self.requests.look() | self.letters.send_waiting(),
            is_moving=lambda: self.letters.moving or self.moving,
            is_polled=self._is_polled,
            # within a host MPI moves a collective by small fragments, a few for each look
            is_urgent=lambda: self._has_neighbours and self.collectives.moving and is_awaited(),
            wakeup=wakeup,
            backoff=backoff,
            on_error=on_error,
        )
        windows = None
        if slots is not None:
            windows = Windows(slots, world.data, requests=self.requests, neighbours=neighbours, call=self.actor.call)
        self.windows: Windows | None = windows
        self.streams: Streams = Streams(world.data, requests=self.requests, neighbours=neighbours, windows=windows)
        self.letters: Messenger = Messenger(
            world.control,
            world.data,
            requests=self.requests,
            memory=memory,
            neighbours=neighbours,
            at_once=at_once,
            kinds=kinds,
            deliver=lambda tag, message: self.handlers[tag](message),
            call=self.actor.call,
            windows=windows,
        )

    @property
    def moving(self) -> bool:
        """True while a write, a put or a collective is in flight."""
        return self.streams.moving or self.collectives.moving or (self.windows is not None and self.windows.moving)

    def memory_of(self, rank: int) -> int:
        return self._memories[rank]

    def call(self, function: Callable[[], None], *, when: Callable[[], bool] | None = None) -> None:
        if when is None:
            self.actor.call(function)
        else:
            self.actor.submit(_once(when, function))

    def send(
        self, rank: int, tag: Tag, head: bytes, body: Bytes = NO_BYTES, done: Done | None = None, *, turn: int = 0
    ) -> None:
        self.letters.send(rank, tag, head, body, done, turn=turn)

    def write(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[], None] | None = None) -> None:
        if self._is_real:
            self.streams.write(rank, stream, buffer, done)
        else:
            self._delay(self._up, partial(self.streams.write, rank, stream, buffer, done), buffer.size)

    def read(self, rank: int, stream: Stream, buffer: Bytes, done: Callable[[int], None]) -> None:
        late = done if self._is_real else lambda size: self._delay(self._down, partial(done, size), size)
        self.streams.read(rank, stream, buffer, late)

    def cancel_reads(self, stream: Stream) -> None:
        self.streams.cancel_reads(stream)

    def limit_writes(self, num_bytes: int) -> None:
        self.streams.limit_bytes = num_bytes

    def reduce(self, buffer: Array, done: Callable[[], None], *, root: int | None = None) -> None:
        self.collectives.reduce(buffer, done, root=root)

    def share(self, num_bytes: int) -> tuple[Bytes, Place]:
        shared = self._memory.allocate(max(1, num_bytes))
        place = self._memory.place_of(shared)
        assert place is not None  # it was just allocated there
        return shared[:num_bytes], place

    def attach(self, place: Place, num_bytes: int) -> Bytes:
        return self._memory.read(place, num_bytes)

    def _is_polled(self) -> bool:
        """What MPI does within a host rings no bell."""
        is_putting = self.windows is not None and self.windows.is_polled
        return self.streams.num_local > 0 or is_putting or (self._has_neighbours and self.collectives.moving)

    def _delay(self, link: Throttle, then: Callable[[], None], num_bytes: int) -> None:
        """Go on when an emulated link has carried so many bytes, and all before them."""
        is_first = not link.waiting
        link.waiting.append((link.reserve(num_bytes, now_s=time.monotonic()), then))
        if is_first:
            self.actor.submit(_release(link))


def _once(when: Callable[[], bool], function: Callable[[], None]) -> Operation:
    while not when():
        yield False
    function()


def _release(link: Throttle) -> Operation:
    while link.waiting:
        due_s, then = link.waiting[0]
        is_due = time.monotonic() >= due_s
        if is_due:
            then()
            link.waiting.popleft()
        if link.waiting:
            yield is_due
