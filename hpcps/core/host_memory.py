"""Host memory that this process can still use, within its cgroup limits, and how its heap is managed.

Reads only /proc and /sys. Where those are missing, as on systems other than Linux, the result is 0 (unknown).
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import re
import resource
from collections.abc import Iterator
from pathlib import Path

from hpcps.core.paths import read_kernel_file
from hpcps.core.units import KiB, MiB

__all__ = ["free_memory", "frozen_heap", "keep_freed_memory", "paused_collector", "peak_memory"]

_OBJECTS_PER_WORKER = 32
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def free_memory(root: Path = Path("/"), *, parts: int = 1) -> int:
    """Bytes that can still be used; 0 if unknown.

    Args:
        root: the directory that holds ``proc`` and ``sys``.
        parts: number of processes on this host, including this one, that divide the memory equally.
    """
    available_kib = _values(root / "proc" / "meminfo", "MemAvailable:")  # what the kernel can provide without swapping
    bounds = [*(each * KiB for each in available_kib), *_left_in_cgroups(root)]
    return max(1, min(bounds) // parts) if bounds else 0


def peak_memory() -> int:
    """Peak resident memory of this process, in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KiB


def _left_in_cgroups(root: Path) -> Iterator[int]:
    """Bytes left under the limit of each enclosing cgroup, version 1 or 2.

    A cgroup counts reclaimable file pages as used; here they count as free.
    """
    mounted = root / "sys" / "fs" / "cgroup"
    for line in read_kernel_file(root / "proc" / "self" / "cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers == "":
            directory = mounted
            files = ("memory.max", "memory.current")
            reclaimable = "inactive_file"
        elif "memory" in controllers.split(","):
            directory = mounted / "memory"
            files = ("memory.limit_in_bytes", "memory.usage_in_bytes")
            reclaimable = "total_inactive_file"
        else:
            continue
        inner = directory / path.strip("/")
        for group in (inner, *inner.parents):
            limit, used = (read_kernel_file(group / name) for name in files)
            if limit.isdigit() and used.isdigit():
                yield int(limit) - int(used) + sum(_values(group / "memory.stat", reclaimable))
            if group == directory:
                break


def _values(path: Path, name: str) -> list[int]:
    """The number on each line that begins with this name."""
    return [int(text) for text in re.findall(rf"^{name}[ \t]+(\d+)(?!\S)", read_kernel_file(path), re.MULTILINE)]


@contextlib.contextmanager
def frozen_heap(*, num_workers: int) -> Iterator[None]:
    """Keep a server's garbage collector from scanning live objects over and over.

    The existing ones are frozen; those of torch alone make a pause of 0.1 s. The number of live objects swings with
    the number of workers, so the threshold of a collection grows with it.
    """
    thresholds = gc.get_threshold()
    gc.freeze()
    gc.set_threshold(thresholds[0] and max(thresholds[0], _OBJECTS_PER_WORKER * num_workers), *thresholds[1:])
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()


@contextlib.contextmanager
def paused_collector() -> Iterator[None]:
    """Turn the garbage collector off during large imports, whose objects it would scan many times in vain."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def keep_freed_memory() -> None:
    """Let glibc keep up to 256 MiB of freed memory, unless the user has tuned its allocator.

    A process that frees all of a step's buffers otherwise returns them to the kernel, and takes a page fault for every
    4 KiB of them in the next step.
    """
    names = ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")
    is_tuned = any(name in os.environ for name in names) or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", "")
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    # Setting either threshold stops glibc from adapting the other; 32 MiB is the most to which it would raise this one.
    if mallopt is not None and not is_tuned and mallopt(_M_MMAP_THRESHOLD, 32 * MiB):
        mallopt(_M_TRIM_THRESHOLD, 256 * MiB)
