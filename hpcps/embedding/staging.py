"""Rows of embedding tables on their way between the host and the device of a model.

They cross through locked memory, gradients on a stream of their own. Nobody waits but who needs what has crossed.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import cached_property
from typing import Any

import numpy as np
import torch

from hpcps.embedding.client import Ids
from hpcps.torch.devices import accelerator, pin
from hpcps.worker.client import Array

__all__ = ["RowStaging", "RowGradient"]


class RowGradient:
    """The gradient of some rows of a table; it may still be on its way.

    Args:
        table: number of the table.
        ids: of the rows.
        fetch: gives it, once it is there.
        scale: factor of it.
    """

    def __init__(self, table: int, ids: Ids, fetch: Callable[[], Array], scale: float) -> None:
        self.table, self.ids = table, ids
        self._fetch, self._scale = fetch, np.float32(scale)

    @cached_property
    def values(self) -> Array:
        """The gradient, a row for each id."""
        if self._scale == 1 and not isinstance(self._fetch, _Crossing):  # whose memory is used again
            return self._fetch()
        found: Array = self._fetch() * self._scale
        return found


class _Crossing:
    """A gradient on its way to the host. A call waits for it, and gives it."""

    def __init__(self, there: torch.Tensor, event: Any) -> None:
        self._there, self._event = there, event

    def __call__(self) -> Array:
        self._event.synchronize()
        found: Array = self._there.numpy()
        return found


class _Slot:
    """Locked memory, which is free once its last user has gone and all that was queued with it is done."""

    def __init__(self, memory: torch.Tensor) -> None:
        self.memory = memory
        self.event: Any = None
        self.source: torch.Tensor | None = None
        """What is copied from: its memory is not anyone else's before."""
        self.user: Callable[[], _Crossing | None] = lambda: None

    def is_free(self) -> bool:
        """True if it can be used again."""
        if self.user() is not None or not self.event.query():
            return False
        self.source = None
        return True


class RowStaging:
    """To one device and back.

    Args:
        device: where the model is.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._slots: list[_Slot] = []

    def bring(self, tensor: torch.Tensor) -> torch.Tensor:
        """The same on the device."""
        slot = self._slot(tensor.nbytes)
        here = slot.memory[: tensor.nbytes].view(tensor.dtype).view(tensor.shape).copy_(tensor)
        brought = here.to(self._device, non_blocking=True)
        slot.event = self._mark(self._module.current_stream(self._device))
        return brought

    def fetch(self, gradient: torch.Tensor) -> Callable[[], Array]:
        """Let a gradient cross. Returns what waits for it, and gives it as long as it lives."""
        slot = self._slot(gradient.nbytes)
        there = slot.memory[: gradient.nbytes].view(gradient.dtype).view(gradient.shape)
        self._stream.wait_stream(self._module.current_stream(self._device))
        with self._module.stream(self._stream):
            there.copy_(gradient, non_blocking=True)
        slot.event, slot.source = self._mark(self._stream), gradient
        crossing = _Crossing(there, slot.event)
        slot.user = weakref.ref(crossing)
        return crossing

    def _mark(self, stream: Any) -> Any:
        event = self._module.Event()
        event.record(stream)
        return event

    def _slot(self, num_bytes: int) -> _Slot:
        """Memory that nobody uses."""
        free = [slot for slot in self._slots if slot.is_free()]
        for slot in free:
            if slot.memory.nbytes >= num_bytes:
                return slot
        self._slots = [slot for slot in self._slots if slot not in free]  # they are too small
        memory = torch.empty(num_bytes * 5 // 4, dtype=torch.uint8, device="cpu")
        pin(memory, self._device)
        self._slots.append(_Slot(memory))
        return self._slots[-1]
