"""Which torch device a worker computes on, and how many threads torch uses on the processor."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Collection
from typing import Any

import torch
from threadpoolctl import threadpool_limits  # type: ignore[import-untyped]

from hpcps.worker.observer import released_memory

__all__ = [
    "DeviceClock",
    "accelerator",
    "device_name",
    "gpu_identities",
    "has_happened",
    "memory_failures",
    "memory_meter",
    "on_host",
    "pin",
    "spare_memory",
    "use_threads",
]


_last_peaks: dict[torch.device, int] = {}
"""What `memory_meter` last read, before it reset torch's own count."""


def accelerator(device: torch.device | None = None) -> Any:
    """Torch's module for a device, such as ``torch.cuda``, or for the one kind that this process has; None: none."""
    if device is not None:
        return torch.get_device_module(device)
    if torch.cuda.is_available():
        return torch.cuda
    found = getattr(torch, "accelerator", None)  # not in older torch
    if found is None or not found.is_available():
        return None
    module = torch.get_device_module(found.current_accelerator())
    return module if hasattr(module, "set_device") else None


def device_name(number: int) -> str:
    """The GPU of a worker, from now on the one that ``.cuda()`` means, or the CPU.

    Args:
        number: of the GPU among those that this process sees.
    """
    module = accelerator()
    count = module.device_count() if module is not None else 0
    if not count:
        return "cpu"
    module.set_device(number % count)
    return f"{module.__name__.rpartition('.')[2]}:{number % count}"


def on_host() -> contextlib.AbstractContextManager[object]:
    """New tensors are on the host inside, whatever default device the script has chosen."""
    return contextlib.nullcontext() if torch.get_default_device().type == "cpu" else torch.device("cpu")


def gpu_identities() -> tuple[str, ...]:
    """The GPUs that this process sees, in its order, each by what all processes of the host call it."""
    module = accelerator()
    count = module.device_count() if module is not None else 0
    numbers = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    if len(numbers) != count:
        numbers = [str(index) for index in range(count)]
    describe = getattr(module, "get_device_properties", lambda index: None)
    return tuple(str(getattr(describe(index), "uuid", number)) for index, number in enumerate(numbers[:count]))


def pin(flat: torch.Tensor, device: torch.device) -> None:
    """Lock memory of the host in its place while it is there, so that copies to a device and back need not wait."""
    module = accelerator(device)
    if not hasattr(module, "cudart") or not flat.numel():
        return
    with module.device(device):
        runtime, start = module.cudart(), flat.data_ptr()
        if int(runtime.cudaHostRegister(start, flat.nbytes, 0)) == 0:
            weakref.finalize(flat, runtime.cudaHostUnregister, start).atexit = False
        else:  # the host has no more for it, and copies wait; the next kernel would raise that error
            with contextlib.suppress(RuntimeError):
                torch.zeros(1, device=device).add_(1)


class DeviceClock:
    """Times what is queued on a device, by events: nobody waits for it but who asks too early."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = accelerator(device)

    def mark(self) -> Any:
        """A moment: the device is through with all that it was told so far."""
        event = self._module.Event(enable_timing=True)
        event.record(self._module.current_stream(self._device))
        return event

    def seconds(self, since: Any, until: Any) -> float:
        """Between two moments; waits for the second one."""
        if not until.query():
            until.synchronize()
        return float(since.elapsed_time(until)) / 1e3


def memory_meter(name: str) -> Callable[[], tuple[int, int] | None]:
    """What measures the memory of a device; on the processor it knows nothing.

    Each call gives the peak bytes of this process's tensors since the call before, and the bytes that it may hold: what
    is free and what it holds already, so that others on the same GPU count.

    Args:
        name: the device, for example cuda:0.
    """
    device = torch.device(name)
    module = accelerator(device)

    def measure() -> tuple[int, int] | None:
        if not hasattr(module, "mem_get_info"):
            return None
        peak_bytes = _last_peaks[device] = module.max_memory_allocated(device)
        free_bytes, _ = module.mem_get_info(device)
        total_bytes = free_bytes + module.memory_reserved(device)
        module.reset_peak_memory_stats(device)
        return peak_bytes, total_bytes

    return measure


def has_happened(event: Any, device: torch.device) -> bool:
    """Whether a device has reached an event. Any thread."""
    with accelerator(device).device(device):  # or the thread would start a context on another device
        return bool(event.query())


def spare_memory(device: torch.device, of_host: Callable[[], int], *, at_peak: bool) -> int | None:
    """Bytes that this process can still take of a device, now or when it has used the most lately; None: unknown.

    Args:
        device: which.
        of_host: tells what this process may still take of the host's memory, 0: unknown.
        at_peak: at the peak.
    """
    if device.type == "cpu":
        free_bytes = of_host()
        return free_bytes - (released_memory() if at_peak else 0) if free_bytes else None
    module = accelerator(device)
    if not hasattr(module, "mem_get_info"):
        return None
    used_bytes = module.memory_stats(device).get("allocated_bytes.all.current", 0)
    if at_peak:
        used_bytes = max(module.max_memory_allocated(device), _last_peaks.get(device, 0))
    return int(module.mem_get_info(device)[0] + module.memory_reserved(device) - used_bytes)


def memory_failures(name: str) -> Callable[[], int]:
    """What counts how often a device had too little memory; 0 on the processor."""
    device = torch.device(name)
    module = accelerator(device)
    return lambda: module.memory_stats(device).get("num_ooms", 0) if hasattr(module, "mem_get_info") else 0


def use_threads(number: int, by_itself: Collection[int]) -> int:
    """Let one operation of torch use so many threads, unless the script has chosen a number.

    Args:
        number: threads, at least 1.
        by_itself: what torch takes where nobody chose.

    Returns: threads that it uses now.
    """
    if torch.get_num_threads() in by_itself:
        torch.set_num_threads(number)
    if not any(name.endswith("_NUM_THREADS") for name in os.environ):
        threadpool_limits(limits=number, user_api="blas")  # numpy's, which takes all cores
    return torch.get_num_threads()
