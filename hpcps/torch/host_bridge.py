"""Flat tensors of a model on the device that computes, and how they cross to the host, where ranks exchange them.

    gradients   a shard as soon as it is whole ──▶ host     on a stream of its own, beside the backward
    means       host ──▶ device                             where the script may read and change them
    values      host ──▶ device

Nothing waits but who needs what has crossed. Sums over the bits of a flat tensor, column by column, tell whether the
script changed it: torch does not know of changes by way of ``.data``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from hpcps.torch.devices import accelerator, has_happened, pin

__all__ = ["Bridge", "read_together"]


_COLUMNS = 1021
"""A prime, so that what changes places changes columns too."""


class Bridge:
    """Between one flat space on a device and the same on the host.

    Args:
        device: where the parameters are.
        values: the host's.
        grads: the host's.
    """

    def __init__(self, device: torch.device, values: torch.Tensor, grads: torch.Tensor) -> None:
        self.device = device
        row = _COLUMNS * 8 // values.itemsize
        size = -(-values.numel() // row) * row
        self._whole = [torch.zeros(size, dtype=values.dtype, device=device) for _ in range(2)]
        self.values, self.grads = (each[: values.numel()] for each in self._whole)
        self._host_values = values
        self._host_grads = grads
        self._module: Any = accelerator(device)
        self._stream = self._module.Stream(device=device)
        self._crossed = self._module.Event()
        """What went to the device last is there."""
        self.is_told = False
        """The host has the gradients, or has made their means."""
        self.marks = self._look()
        for flat in (values, grads):
            pin(flat, device)

    def leave(self, begin: int, end: int) -> Callable[[], bool]:
        """Gradients of a range are whole: let them cross. Returns what tells that they have."""
        self._stream.wait_stream(self._module.current_stream(self.device))
        with self._module.stream(self._stream):
            self._host_grads[begin:end].copy_(self.grads[begin:end], non_blocking=True)
            event = self._module.Event()
            event.record(self._stream)
        self.is_told = True
        return partial(has_happened, event, self.device)

    def show(self) -> None:
        """The host's gradients are means now: let the script see them."""
        self.grads.copy_(self._host_grads, non_blocking=True)
        self._note()

    def install(self) -> None:
        """The host has newer values."""
        self.values.copy_(self._host_values, non_blocking=True)
        self._note()

    def settle(self) -> None:
        """Before the host's values or gradients are written: what it gave must have left."""
        if not self._crossed.query():
            self._crossed.synchronize()

    def fetch_values(self) -> None:
        """The script changed values."""
        self._host_values.copy_(self.values)

    def fetch_grads(self) -> None:
        """The script changed gradients, or made them alone."""
        self._host_grads.copy_(self.grads)
        self.is_told = True

    def fetch_ranges(self, ranges: Sequence[tuple[int, int]]) -> None:
        """The same of some ranges; the host still lacks the others."""
        self._stream.wait_stream(self._module.current_stream(self.device))
        with self._module.stream(self._stream):
            for begin, end in ranges:
                self._host_grads[begin:end].copy_(self.grads[begin:end], non_blocking=True)
        self._stream.synchronize()

    def look(self) -> torch.Tensor:
        """Whether values and gradients are others than those that were given, as numbers on the device."""
        return (self._look() != self.marks).any(1)

    def _note(self) -> None:
        self.marks = self._look()
        self._crossed.record(self._module.current_stream(self.device))

    def _look(self) -> torch.Tensor:
        return torch.stack([each.view(torch.int64).view(-1, _COLUMNS).sum(0) for each in self._whole])


def read_together(numbers: Sequence[torch.Tensor]) -> list[Any]:
    """The numbers in some tensors of one shape; one wait for all of a device."""
    found: dict[int, Any] = {}
    for device in {each.device for each in numbers}:
        here = [index for index, each in enumerate(numbers) if each.device == device]
        found |= zip(here, torch.stack([numbers[index] for index in here]).tolist(), strict=True)
    return [found[index] for index in range(len(numbers))]
