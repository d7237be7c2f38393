"""Keeps torch's counters of peak memory the script's own, although hpcps resets them to measure single batches.

Each reset by hpcps saves the peaks so far, and the script reads the larger of those and the counters. The patches are
below ``max_memory_allocated``, ``memory_stats`` and the other functions, so they hold however those were imported.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from hpcps.core.patching import patch

__all__ = ["own_peaks"]

_INTERFACES = {
    "_cuda_memoryStats": "_cuda_resetPeakMemoryStats",
    "_accelerator_getDeviceStats": "_accelerator_resetPeakStats",
}
"""The functions that read and reset the same counters, for ``torch.cuda`` and ``torch.accelerator``."""


class _Thread(threading.local):
    is_own = False


_thread = _Thread()
_saved: dict[int, Any] = {}
"""By device index: the statistics that the script would have read at hpcps's last reset."""


@contextmanager
def own_peaks() -> Iterator[None]:
    """Read the peaks since hpcps's last reset, and reset them unseen by the script."""
    _install()
    outer = _thread.is_own
    _thread.is_own = True
    try:
        yield
    finally:
        _thread.is_own = outer


@functools.cache
def _install() -> None:
    for reader, resetter in _INTERFACES.items():
        if (read := getattr(torch._C, reader, None)) is not None:
            patch(torch._C, resetter, functools.partial(_resetting, read))
            patch(torch._C, reader, _reading)


def _reading(original: Callable[[int], Any]) -> Callable[[int], Any]:
    def read(index: int) -> Any:
        stats = original(index)
        return stats if _thread.is_own else _with_peaks(stats, _saved.get(index))

    return read


def _resetting(read: Callable[[int], Any], original: Callable[[int], None]) -> Callable[[int], None]:
    def reset(index: int) -> None:
        _saved[index] = _with_peaks(read(index), _saved.get(index)) if _thread.is_own else None
        original(index)

    return reset


def _with_peaks(stats: Any, earlier: Any) -> Any:
    """Return nested statistics in which each peak is at least the earlier one."""
    if not (isinstance(stats, dict) and isinstance(earlier, dict)):
        return stats
    return {
        name: max(value, earlier.get(name, 0)) if name == "peak" else _with_peaks(value, earlier.get(name))
        for name, value in stats.items()
    }
