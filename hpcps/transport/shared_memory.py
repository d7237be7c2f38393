"""Memory that all processes of a host can map, so that a sender passes a location instead of the data.

Each process creates its own segments as memfd files, which other processes of the same user open through /proc.
/dev/shm may therefore be small, and nothing leaks however a process exits. Segments are never freed while the process
runs; `SharedMemory.borrow` recycles temporary buffers.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import resource
import threading
from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from hpcps.core.units import MiB
from hpcps.errors import ChannelError
from hpcps.transport.base import Array, Bytes, Place

__all__ = ["Place", "SharedMemory"]

_SEGMENT_BYTES = 64 * MiB
"""Arrays share segments of at least this size. Untouched pages cost nothing but each segment costs file
descriptors, so a new one is as large as all earlier ones together."""
_MAX_SEGMENT_BYTES = 1024 * MiB
"""Where that growth ends; a larger array has a segment of its own size."""
_ALIGN_BYTES = 64
_PAGE_BYTES = 4096
_OWN_PAGES_BYTES = 1 * MiB
"""From this size on an array shares no page with another, so that it can be pinned by itself."""
_MFD_CLOEXEC = 1


def _create_memfd() -> int:
    """Create an anonymous file in memory. Asks the C library, because conda's Python may lack ``os.memfd_create``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"hpcps", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@contextlib.contextmanager
def _explaining_limit() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        raise ChannelError(
            f"cannot share a buffer: all {resource.getrlimit(resource.RLIMIT_NOFILE)[0]} file descriptors are in use;"
            " raise the hard limit (ulimit -n)"
        ) from error


class SharedMemory:
    """This process's segments, and the segments of other processes that it has mapped. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._segments: dict[tuple[int, int], Bytes] = {}
        self._starts: list[int] = []
        self._names: list[tuple[int, int]] = []
        """Segment ids, parallel to the ascending start addresses in ``_starts``."""
        self._newest = (0, 0)
        self._total_bytes = 0
        """The size of all own segments."""
        self._free_bytes = 0
        """Bytes left at the end of the newest one."""
        self._spare: dict[int, list[Bytes]] = {}
        """Returned buffers, by their number of pages."""

    def allocate(self, num_bytes: int) -> Bytes:
        """Allocate zeroed memory that other processes of this host can map."""
        with self._lock:
            align_bytes = _PAGE_BYTES if num_bytes >= _OWN_PAGES_BYTES else _ALIGN_BYTES
            self._free_bytes -= self._free_bytes % align_bytes
            if num_bytes > self._free_bytes or not self._total_bytes:
                grown_bytes = min(max(_SEGMENT_BYTES, self._total_bytes), _MAX_SEGMENT_BYTES)
                segment_bytes = max(grown_bytes, -(-num_bytes // _PAGE_BYTES) * _PAGE_BYTES)
                self._newest = self._create(segment_bytes)
                self._total_bytes += segment_bytes
                self._free_bytes = segment_bytes
            segment = self._segments[self._newest]
            begin = segment.size - self._free_bytes
            self._free_bytes -= -(-num_bytes // align_bytes) * align_bytes
            return segment[begin : begin + num_bytes]

    def borrow(self, num_bytes: int) -> tuple[Bytes, Callable[[], None]]:
        """Return an uninitialized buffer, and the function that returns it for reuse."""
        pages = 1 << (-(-num_bytes // _PAGE_BYTES) - 1).bit_length()  # powers of two make reuse likely
        spare = self._spare.setdefault(pages, [])
        try:
            buffer = spare.pop()
        except IndexError:
            buffer = self.allocate(pages * _PAGE_BYTES)
        return buffer[:num_bytes], partial(spare.append, buffer)

    def place_of(self, array: Array) -> Place | None:
        """Locate a contiguous array; return None if it is in no known segment."""
        address = array.__array_interface__["data"][0]
        with self._lock:
            at = bisect_right(self._starts, address) - 1
            if at < 0 or address + array.nbytes > self._starts[at] + self._segments[self._names[at]].size:
                return None
            return Place(*self._names[at], address - self._starts[at])

    def read(self, place: Place, num_bytes: int) -> Bytes:
        """Return a view of the bytes at ``place``.

        Raises:
            ChannelError: the segment does not exist or is too short.
        """
        name = (place.process, place.segment)
        with self._lock:
            if name not in self._segments:
                try:
                    with _explaining_limit():
                        descriptor = os.open(f"/proc/{place.process}/fd/{place.segment}", os.O_RDWR)
                except OSError as error:
                    raise ChannelError(
                        f"cannot read the memory of process {place.process} on this host: {error}; set comm.mode to"
                        " messages"
                    ) from error
                with _explaining_limit():
                    self._map(name, descriptor)
                os.close(descriptor)
            segment = self._segments[name]
        if not 0 <= place.offset <= place.offset + num_bytes <= segment.size:
            raise ChannelError(
                f"cannot read {num_bytes} bytes at offset {place.offset} of process {place.process}: its segment has"
                f" {segment.size}; run the same hpcps on every rank"
            )
        return segment[place.offset : place.offset + num_bytes]

    def _create(self, num_bytes: int) -> tuple[int, int]:
        with _explaining_limit():
            descriptor = _create_memfd()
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
