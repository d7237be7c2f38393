"""Memory that all processes of a host can read: what lies in it need not be sent, it is enough to say where.

Each process makes segments of its own: files in memory without a name, which another process of the same user opens
through /proc. So /dev/shm may be small, and nothing is left behind however a process ends. Never given back while the
process lives: whoever needs memory now and then keeps it (`Buffers`).
"""

from __future__ import annotations

import mmap
import os
import threading
from bisect import bisect_right

import numpy as np

from hpcps.core.units import MiB
from hpcps.errors import ChannelError
from hpcps.transport.base import Array, Bytes, Place

__all__ = ["Buffers", "Place", "SharedMemory"]

_SEGMENT_BYTES = 64 * MiB
"""Small arrays share a segment of this size; pages that nobody touches cost nothing."""
_ALIGN_BYTES = 64
_PAGE_BYTES = 4096


class SharedMemory:
    """Own segments, and those of other processes as far as they were read. Any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._segments: dict[tuple[int, int], Bytes] = {}
        self._starts: list[int] = []
        self._names: list[tuple[int, int]] = []
        """Addresses of the segments, ascending, and which ones they are."""
        self._newest = (0, 0)
        self._used_bytes = _SEGMENT_BYTES
        """Of the newest segment for small arrays."""

    def allocate(self, num_bytes: int) -> Bytes:
        """Zeros that other processes of this host can read."""
        with self._lock:
            if num_bytes > _SEGMENT_BYTES // 4:
                return self._segments[self._create(num_bytes)][:num_bytes]
            if self._used_bytes + num_bytes > _SEGMENT_BYTES:
                self._newest, self._used_bytes = self._create(_SEGMENT_BYTES), 0
            begin = self._used_bytes
            self._used_bytes += -(-num_bytes // _ALIGN_BYTES) * _ALIGN_BYTES
            return self._segments[self._newest][begin : begin + num_bytes]

    def place_of(self, array: Array) -> Place | None:
        """Where a contiguous array lies; None: in no segment that is known here."""
        address = array.__array_interface__["data"][0]
        with self._lock:
            at = bisect_right(self._starts, address) - 1
            if at < 0 or address + array.nbytes > self._starts[at] + self._segments[self._names[at]].size:
                return None
            return Place(*self._names[at], address - self._starts[at])

    def read(self, place: Place, num_bytes: int) -> Bytes:
        """What lies there, itself and not a copy.

        Raises:
            ChannelError: there is no such segment, or it is shorter.
        """
        name = (place.process, place.segment)
        with self._lock:
            if name not in self._segments:
                try:
                    descriptor = os.open(f"/proc/{place.process}/fd/{place.segment}", os.O_RDWR)
                except OSError as error:
                    raise ChannelError(
                        f"cannot read the memory of process {place.process} on this host: {error}; set comm.mode to"
                        " messages"
                    ) from error
                self._map(name, descriptor)
                os.close(descriptor)
            segment = self._segments[name]
        if not 0 <= place.offset <= place.offset + num_bytes <= segment.size:
            raise ChannelError(
                f"cannot read {num_bytes} bytes from byte {place.offset} on of process {place.process}: its segment has"
                f" {segment.size}; run the same hpcps on every rank"
            )
        return segment[place.offset : place.offset + num_bytes]

    def _create(self, num_bytes: int) -> tuple[int, int]:
        descriptor = os.memfd_create("hpcps")
        os.ftruncate(descriptor, max(num_bytes, 1))
        name = (os.getpid(), descriptor)
        self._map(name, descriptor)
        return name

    def _map(self, name: tuple[int, int], descriptor: int) -> None:
        segment = np.frombuffer(mmap.mmap(descriptor, 0), np.uint8)
        at = bisect_right(self._starts, segment.ctypes.data)
        self._starts.insert(at, segment.ctypes.data)
        self._names.insert(at, name)
        self._segments[name] = segment


class Buffers:
    """Memory for what comes and goes, used again and again. Any thread.

    Args:
        memory: where it comes from.
    """

    def __init__(self, memory: SharedMemory) -> None:
        self._memory = memory
        self._free: dict[int, list[Bytes]] = {}

    def take(self, num_bytes: int) -> Bytes:
        """Memory of at least this size; what stands in it is anything."""
        pages = 1 << (-(-num_bytes // _PAGE_BYTES) - 1).bit_length()  # few sizes, so that payloads of any size find one
        try:
            return self._free.setdefault(pages, []).pop()
        except IndexError:
            return self._memory.allocate(pages * _PAGE_BYTES)

    def give(self, buffer: Bytes) -> None:
        """Nobody uses it any more."""
        self._free.setdefault(buffer.size // _PAGE_BYTES, []).append(buffer)
