"""The HDF5 files that this process has open for samples: the most recently used, within its limit on open files."""

from __future__ import annotations

import contextlib
import os
import resource
import threading
import weakref
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from hpcps.errors import StorageError

__all__ = ["max_open_files", "open_datasets"]

_MAX_FILES = 1024
"""Bounds the memory of HDF5's caches, which are per file."""
_LIMIT_DIVISOR = 4
"""The rest of the process's limit is left to MPI, DataLoader workers and the script."""


@dataclass(slots=True)
class _Handle:
    """Open datasets. HDF5 closes their files with the last reference, so a thread that is reading is not disturbed."""

    datasets: list[Any]
    sources: set[Path] = field(default_factory=set)
    """The files that HDF5 has opened for virtual datasets."""


class _Cache:
    """The handles of one process by owner, least recently used first."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.lock = threading.Lock()
        self.handles: weakref.WeakKeyDictionary[object, _Handle] = weakref.WeakKeyDictionary()

    def evict(self, num_kept: int) -> None:
        """Drop handles until at most this many files are open."""
        num_open = sum(1 + len(handle.sources) for handle in self.handles.values())
        while num_open > num_kept and (oldest := next(iter(self.handles), None)) is not None:
            num_open -= 1 + len(self.handles.pop(oldest).sources)


_cache = _Cache()


def max_open_files() -> int:
    """The number of files that all datasets of this process together keep open."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return _MAX_FILES if limit == resource.RLIM_INFINITY else min(limit // _LIMIT_DIVISOR, _MAX_FILES)


def open_datasets(owner: object, opener: Callable[[], list[Any]], sources: Set[Path] = frozenset()) -> list[Any]:
    """Return the open datasets of an owner. They are closed when the owner is deleted, or to make room for others.

    Args:
        owner: the key in the cache.
        opener: opens the datasets if this process does not have them open.
        sources: the files that HDF5 will open during the next read.

    Raises:
        StorageError: one of the sources cannot be opened.
    """
    global _cache
    if _cache.pid != os.getpid():
        _cache.handles.clear()  # inherited through a fork; HDF5 would reuse the file descriptors
        _cache = _Cache()
    with _cache.lock:
        handle = _cache.handles.pop(owner, None)
        if handle is None or not sources <= handle.sources:
            limit = max_open_files()
            num_needed = 1 + len(sources | handle.sources if handle else sources)
            _cache.evict(limit - num_needed)
            if num_needed > limit:
                handle = None  # HDF5 closes sources only together with their virtual dataset
            handle = handle or _Handle(opener())
            _check_sources(sources - handle.sources)
            handle.sources |= sources
        _cache.handles[owner] = handle
        return handle.datasets


def _check_sources(paths: Set[Path]) -> None:
    """Check that files can be open at the same time; HDF5 would read fill values instead of those that cannot."""
    with contextlib.ExitStack() as stack:
        for path in paths:
            try:
                stack.callback(os.close, os.open(path, os.O_RDONLY))
            except OSError as error:
                raise StorageError(
                    f"cannot open {path}, one of {len(paths)} sources of a virtual dataset that a read needs:"
                    f" {error.strerror}; keep the sources in place, and `ulimit -n` well above their number"
                ) from error
