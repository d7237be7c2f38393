"""Device selection, device events, memory measurement and the CPU thread count of a worker.

torch's counters of peak memory stay the script's own, although hpcps resets them to measure single batches.
Each reset by hpcps saves the peaks so far, and the script reads the larger of those and the counters. The patches are
below ``max_memory_allocated``, ``memory_stats`` and the other functions, so they hold however those were imported.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from functools import cache, partial
from typing import Any

import torch
from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

from hpcps.core.patching import patch

__all__ = [
    "DeviceClock",
    "accelerator",
    "activation_headroom",
    "available_memory",
    "cpu_default_device",
    "device_name",
    "gpu_identities",
    "is_capturing",
    "is_event_done",
    "memory_meter",
    "oom_counter",
    "own_peaks",
    "pin",
    "pinnable_zeros",
    "record_event",
    "use_threads",
]

_VISIBLE = "CUDA_VISIBLE_DEVICES"
_USABLE_FRAC = 0.8
"""The usable fraction of the free memory; the rest is left for fragmentation."""
_last_peaks: dict[torch.device, int] = {}
"""The peak that `memory_meter` last read before it reset torch's counter."""
_INTERFACES = {
    "_cuda_memoryStats": "_cuda_resetPeakMemoryStats",
    "_accelerator_getDeviceStats": "_accelerator_resetPeakStats",
}
"""The functions that read and reset the same counters, for ``torch.cuda`` and ``torch.accelerator``."""


def accelerator(device: torch.device | None = None) -> Any:
    """Return torch's module (such as ``torch.cuda``) for a device, or for the available accelerator, or None."""
    if device is not None:
        return torch.get_device_module(device)
    if torch.cuda.is_available():
        return torch.cuda
    found = getattr(torch, "accelerator", None)  # not in older torch
    if found is None or not found.is_available():
        return None
    module = torch.get_device_module(found.current_accelerator())
    return module if hasattr(module, "set_device") else None


def device_name(number: int, *, is_deferred: bool = False) -> str:
    """Make the visible GPU with this index the current device and return its name, or "cpu" if there is none.

    If that ``is_deferred``, it happens when the script initializes CUDA, which reads its variables only once.
    """
    module = _module_without_init() if is_deferred else accelerator()
    count = module.device_count() if module is not None else 0
    if not count:
        return "cpu"
    if is_deferred and module is torch.cuda:
        module._lazy_call(partial(_select_if_visible, number % count, os.environ.get(_VISIBLE)))
    else:
        module.set_device(number % count)
    return f"{module.__name__.rpartition('.')[2]}:{number % count}"


def _select_if_visible(index: int, visible: str | None) -> None:
    if os.environ.get(_VISIBLE) == visible:
        torch.cuda.set_device(index)


def _module_without_init() -> Any:
    """Like `accelerator`, but it does not start CUDA: ``device_count`` asks NVML, unlike ``is_available``."""
    if torch.version.cuda or torch.version.hip:
        return torch.cuda if torch.cuda.device_count() else None
    return accelerator()


def cpu_default_device() -> contextlib.AbstractContextManager[object]:
    """A context in which new tensors are created on the CPU, whatever the script's default device is."""
    return contextlib.nullcontext() if torch.get_default_device().type == "cpu" else torch.device("cpu")


def gpu_identities() -> tuple[str, ...]:
    """Return an identifier for each visible GPU, in order. All processes on a host use the same identifiers.

    With NVML this does not initialize CUDA.
    """
    module = _module_without_init()
    count = module.device_count() if module is not None else 0
    numbers = [each.strip() for each in os.environ.get(_VISIBLE, "").split(",")]
    if len(numbers) != count:
        numbers = [str(index) for index in range(count)]
    uuids = torch.cuda._raw_device_uuid_nvml() if count and torch.version.cuda else None
    if uuids and all(not each.isdecimal() or int(each) < len(uuids) for each in numbers):
        return tuple(uuids[int(each)] if each.isdecimal() else each for each in numbers)
    describe = getattr(module, "get_device_properties", lambda index: None)
    return tuple(str(getattr(describe(index), "uuid", number)) for index, number in enumerate(numbers))


def pinnable_zeros(numel: int, dtype: torch.dtype) -> torch.Tensor:
    """Return a flat host tensor in a shared mapping, for `pin`."""
    return torch.frombuffer(mmap.mmap(-1, max(1, numel) * dtype.itemsize), dtype=dtype)[:numel]


def pin(flat: torch.Tensor, device: torch.device) -> None:
    """Page-lock a host tensor for its lifetime, so that copies to and from the device are asynchronous.

    It must be in a shared mapping. Before Linux 5.9, a process that writes to private memory after a fork, as for
    DataLoader workers, gets new pages while the device keeps using the old ones.
    """
    module = accelerator(device)
    if not hasattr(module, "cudart") or not flat.numel():
        return
    with module.device(device):
        runtime = module.cudart()
        start = flat.data_ptr()
        if int(runtime.cudaHostRegister(start, flat.nbytes, 0)) == 0:
            weakref.finalize(flat, runtime.cudaHostUnregister, start).atexit = False
        else:  # pinning failed, so copies will block; clear the error, which the next kernel would raise
            with contextlib.suppress(RuntimeError):
                torch.zeros(1, device=device).add_(1)


def is_capturing(device: torch.device) -> bool:
    """Return whether the current stream of a device is being captured into a graph."""
    check = None if device.type == "cpu" else getattr(accelerator(device), "is_current_stream_capturing", None)
    return check is not None and bool(check())


class DeviceClock:
    """Times device work with events. It blocks only when a result is read before the work has finished."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = accelerator(device)
        self._is_capturing = getattr(self._module, "is_current_stream_capturing", lambda: False)
        self._last: Any = None

    def stream(self) -> Any:
        """Return this thread's current stream."""
        return self._module.current_stream(self._device)

    def mark(self) -> Any:
        """Record an event after all work queued so far."""
        if not self._is_capturing():  # an event inside a CUDA graph has no time
            self._last = self._module.Event(enable_timing=True)
            self._last.record(self.stream())
        return self._last

    def has_reached(self, event: Any) -> bool:
        """Return whether the work before an event is done."""
        return not self._is_capturing() and bool(event.query())

    def seconds(self, since: Any, until: Any) -> float:
        """Return the time between two events; waits for them. It is 0 during a capture, which allows no wait."""
        if self._is_capturing():
            return 0.0
        for event in (until, since):  # they may be on different streams
            if not event.query():
                event.synchronize()
        return float(since.elapsed_time(until)) / 1e3


def memory_meter(name: str) -> Callable[[], tuple[int, int] | None]:
    """Return a function that measures the memory of a device such as cuda:0. On the CPU the function returns None.

    Each call gives the peak bytes of this process's tensors since the previous call, and the bytes available to the
    process: free plus already reserved, which accounts for other processes on the same GPU.
    """
    device = torch.device(name)
    module = accelerator(device)

    def measure() -> tuple[int, int] | None:
        if not hasattr(module, "mem_get_info") or is_capturing(device):
            return None
        with own_peaks():
            peak_bytes = module.max_memory_allocated(device)
            module.reset_peak_memory_stats(device)
        _last_peaks[device] = peak_bytes
        free_bytes, _ = module.mem_get_info(device)
        total_bytes = free_bytes + module.memory_reserved(device)
        return peak_bytes, total_bytes

    return measure


def record_event(device: torch.device, stream: Any = None) -> Callable[[], bool]:
    """Record an event on a stream (default: the current one) and return a function that polls it from any thread."""
    module = accelerator(device)
    event = module.Event()
    event.record(module.current_stream(device) if stream is None else stream)
    return partial(is_event_done, event, device)


def is_event_done(event: Any, device: torch.device) -> bool:
    """Whether a device has reached an event. Callable from any thread."""
    with accelerator(device).device(device):  # otherwise the thread would create a context on another device
        return bool(event.query())


def available_memory(device: torch.device, of_host: Callable[[], int], *, at_peak: bool) -> int | None:
    """Return the bytes that this process can still allocate on a device, or None if unknown.

    Args:
        device: a GPU or the CPU.
        of_host: returns the host memory that this process may still allocate, 0 if unknown.
        at_peak: measure a GPU at the recent peak of usage instead of now.
    """
    if device.type == "cpu":
        return of_host() or None
    module = accelerator(device)
    if not hasattr(module, "mem_get_info"):
        return None
    used_bytes = module.memory_stats(device).get("allocated_bytes.all.current", 0)
    if at_peak:
        with own_peaks():
            used_bytes = max(module.max_memory_allocated(device), _last_peaks.get(device, 0))
    return int(module.mem_get_info(device)[0] + module.memory_reserved(device) - used_bytes)


def activation_headroom(device: torch.device) -> float:
    """Return by which factor a batch may exceed the largest of the last step; infinite on the CPU.

    Call it between steps: all memory that was in use at the peak and is free now counts as activations.
    """
    module = accelerator(device)
    if not hasattr(module, "mem_get_info"):
        return math.inf
    at_peak, now = (available_memory(device, int, at_peak=each) or 0 for each in (True, False))
    return 1 + _USABLE_FRAC * max(0, at_peak) / (now - at_peak) if now > at_peak else 1.0


def oom_counter(name: str) -> Callable[[], int]:
    """Return a function that counts a device's out-of-memory errors; always 0 on the CPU."""
    device = torch.device(name)
    module = accelerator(device)
    return lambda: module.memory_stats(device).get("num_ooms", 0) if hasattr(module, "mem_get_info") else 0


def use_threads(number: int, by_itself: Collection[int]) -> int:
    """Set torch's intra-op thread count, unless the script has set one. Returns the count in effect.

    Args:
        number: threads, at least 1.
        by_itself: the counts that torch would choose by default.
    """
    if torch.get_num_threads() in by_itself:
        torch.set_num_threads(number)
    if not any(name.endswith("_NUM_THREADS") for name in os.environ):
        threadpool_limits(limits=number, user_api="blas")  # numpy's BLAS uses all cores by default
    return torch.get_num_threads()


class _Thread(threading.local):
    is_own = False


_thread = _Thread()
_saved: dict[int, Any] = {}
"""By device index: the statistics that the script would have read at hpcps's last reset."""


@contextlib.contextmanager
def own_peaks() -> Iterator[None]:
    """Read the peaks since hpcps's last reset, and reset them unseen by the script."""
    _install()
    outer = _thread.is_own
    _thread.is_own = True
    try:
        yield
    finally:
        _thread.is_own = outer


@cache
def _install() -> None:
    for reader, resetter in _INTERFACES.items():
        if (read := getattr(torch._C, reader, None)) is not None:
            patch(torch._C, resetter, partial(_resetting, read))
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
