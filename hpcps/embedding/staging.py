"""Host-device staging of embedding rows and their gradients.

Copies are asynchronous and use pinned memory; gradients use their own stream. Only the consumer of a copy waits for it.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

from hpcps.embedding.client import Ids
from hpcps.torch.device.devices import accelerator, pin, pinnable_zeros
from hpcps.worker.client import Array

__all__ = ["RowStaging", "RowGradient"]


class RowGradient:
    """The gradient of some rows of a table, which may still be in transfer to the host.

    Args:
        table: number of the table.
        ids: the ids of the rows.
        fetch: waits for the gradient and returns it. Unless that is a staging buffer, it is scaled in place.
        scale: factor to apply to it.
    """

    def __init__(self, table: int, ids: Ids, fetch: Callable[[], Array], scale: float) -> None:
        self.table = table
        self.ids = ids
        self._fetch = fetch
        self._scale = np.float32(scale)
        self._values = None if isinstance(fetch, _HostCopy) else fetch()
        if self._values is not None and scale != 1:
            self._values *= self._scale  # now, while it is in the CPU's cache

    @property
    def values(self) -> Array:
        """The scaled gradient, one row per id."""
        if self._values is None:
            self._values = self._fetch() * self._scale  # a copy, because the staging buffer is reused
        return self._values


class _HostCopy:
    """A gradient in transfer to the host. Calling it waits for the copy and returns the result."""

    def __init__(self, staged: torch.Tensor, event: Any) -> None:
        self._staged = staged
        self._event = event

    def __call__(self) -> Array:
        self._event.synchronize()
        found: Array = self._staged.numpy()
        return found


class _Slot:
    """A pinned buffer. It is free once its last user is gone and all copies queued on it are done."""

    def __init__(self, memory: torch.Tensor) -> None:
        self.memory = memory
        self.event: Any = None
        self.source: torch.Tensor | None = None
        """The source of the copy, kept alive so that its memory is not reused early."""
        self.user: Callable[[], _HostCopy | None] = lambda: None

    def is_free(self) -> bool:
        """True if the buffer can be reused."""
        if self.user() is not None or not self.event.query():
            return False
        self.source = None
        return True


class RowStaging:
    """Copies between the host and one device."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._slots: list[_Slot] = []

    def to_device(self, tensor: torch.Tensor) -> torch.Tensor:
        """Copy a tensor to the device."""
        slot = self._slot(tensor.nbytes)
        pinned = slot.memory[: tensor.nbytes].view(tensor.dtype).view(tensor.shape).copy_(tensor)
        on_device = pinned.to(self._device, non_blocking=True)
        slot.event = self._record_event(self._module.current_stream(self._device))
        return on_device

    def to_host(self, gradient: torch.Tensor) -> Callable[[], Array]:
        """Start copying a gradient to the host.

        Returns a callable that waits for the copy; its result is valid as long as the callable is alive.
        """
        slot = self._slot(gradient.nbytes)
        staged = slot.memory[: gradient.nbytes].view(gradient.dtype).view(gradient.shape)
        self._stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self._stream):
            staged.copy_(gradient, non_blocking=True)
        slot.event = self._record_event(self._stream)
        slot.source = gradient
        host_copy = _HostCopy(staged, slot.event)
        slot.user = weakref.ref(host_copy)
        return host_copy

    def _record_event(self, stream: Any) -> Any:
        event = self._module.Event()
        event.record(stream)
        return event

    def _slot(self, num_bytes: int) -> _Slot:
        """A free buffer of at least ``num_bytes``."""
        free = [slot for slot in self._slots if slot.is_free()]
        for slot in free:
            if slot.memory.nbytes >= num_bytes:
                return slot
        self._slots = [slot for slot in self._slots if slot not in free]  # the free ones are too small
        memory = pinnable_zeros(num_bytes * 5 // 4, torch.uint8)
        pin(memory, self._device)
        self._slots.append(_Slot(memory))
        return self._slots[-1]
