"""Copies a model's flat buffers between its device and the host, where ranks exchange them.

    gradients   device ──▶ host     before a push, unless the group's sum has left them there
    values      host ──▶ device     all at once, or parameter by parameter as the forward pass needs them

On the device the values have gaps, so that every parameter is aligned; the host's values, and so the wire, have none.
Copies are asynchronous; only their consumer waits. Column-wise checksums of the raw bits detect changes by the script,
because torch does not track writes through ``.data``.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Any

import torch

from hpcps.torch.device.devices import pin
from hpcps.torch.device.stage import DeviceStage, GradientBuffer

__all__ = ["ALIGNMENT_BYTES", "Bridge", "read_together"]


ALIGNMENT_BYTES = 16
"""torch.compile's GPU kernels load parameters in vectors of this size, and do not check their addresses."""
_COLUMNS = 1021
"""A prime, so that values that are permuted also change columns."""


class Bridge:
    """The device copy of one flat space.

    Args:
        device: the device of the parameters.
        values: the flat values on the host.
        grads: the flat gradients on the host.
        starts: the ascending offsets in ``values`` at which parameters begin.
    """

    def __init__(
        self, device: torch.device, values: torch.Tensor, grads: torch.Tensor, *, starts: Sequence[int] = ()
    ) -> None:
        self.device = device
        self._begins, self._shifts = _aligned_runs(starts, ALIGNMENT_BYTES // values.itemsize)
        row = _COLUMNS * 8 // values.itemsize
        size = values.numel() + self._shifts[-1]
        self._padded_values = torch.zeros(-(-size // row) * row, dtype=values.dtype, device=device)
        self.values = self._padded_values[:size]
        self.gradient = GradientBuffer(grads, device, multiple=row)
        self._runs = [
            (values[begin:end], self.values[begin + shift : end + shift])
            for begin, end, shift in zip(self._begins, [*self._begins[1:], values.numel()], self._shifts, strict=True)
        ]
        """The values between two gaps, on the host and on the device."""
        self._host_values = values  # pinned as long as this tensor lives
        self._stage = DeviceStage(device)
        self._uploaded = self._stage.module.Event()
        """Completes when the last upload has."""
        self.is_host_current = False
        """Whether the host holds the current gradients or their means."""
        self._value_checksums = _checksums(self._padded_values)
        self._gradient_checksums = _checksums(self.gradient.padded)
        pin(values, device)

    def shift_of(self, offset: int) -> int:
        """By how many elements the value at an offset of the host's buffer lies further back in ``values``."""
        return self._shifts[bisect.bisect_right(self._begins, offset) - 1]

    def note_summed(self, *, is_host_current: bool) -> None:
        """Record that the group's sum has been queued for upload, and whether the host holds the same values."""
        self.is_host_current = is_host_current
        if is_host_current:
            self._gradient_checksums = _checksums(self.gradient.padded)
        self._record_upload()

    def install(self) -> None:
        """Upload new values from the host."""
        for on_host, on_device in self._runs:
            on_device.copy_(on_host, non_blocking=True)
        self._value_checksums = _checksums(self._padded_values)
        self._record_upload()

    def wait_uploads(self) -> None:
        """Wait for the last upload. Call this before writing the host's values or gradients."""
        if not self._uploaded.query():
            self._uploaded.synchronize()

    def fetch_values(self) -> None:
        """Download values that the script changed."""
        for on_host, on_device in self._runs:
            on_host.copy_(on_device)
        self._value_checksums = _checksums(self._padded_values)

    def fetch_gradients(self, parts: Sequence[slice]) -> None:
        """Download ranges of the gradients that the script changed or that were computed without an exchange."""
        with self._stage.after_compute():
            for part in parts:
                self.gradient.download(part)
        self._stage.stream.synchronize()

    def changed(self) -> torch.Tensor:
        """Whether the values and the gradients changed since the last upload, as two flags on the device."""
        now = torch.stack([_checksums(self._padded_values), _checksums(self.gradient.padded)])
        return (now != torch.stack([self._value_checksums, self._gradient_checksums])).any(1)

    def _record_upload(self) -> None:
        self._uploaded.record(self._stage.module.current_stream(self.device))


def _checksums(rows: torch.Tensor) -> torch.Tensor:
    return rows.view(torch.int64).view(-1, _COLUMNS).sum(0)


def _aligned_runs(starts: Sequence[int], multiple: int) -> tuple[list[int], list[int]]:
    """Split a buffer into the fewest runs such that shifting each puts all ``starts`` at multiples.

    Returns: the offset at which each run begins, and its shift.
    """
    begins = [0]
    shifts = [0]
    for start in starts:
        if gap := -(start + shifts[-1]) % multiple:
            begins.append(start)
            shifts.append(shifts[-1] + gap)
    return begins, shifts


def read_together(numbers: Sequence[torch.Tensor]) -> list[Any]:
    """Convert tensors of equal shape to Python values, with one synchronization per device."""
    found: dict[int, Any] = {}
    for device in {each.device for each in numbers}:
        here = [index for index, each in enumerate(numbers) if each.device == device]
        found |= zip(here, torch.stack([numbers[index] for index in here]).tolist(), strict=True)
    return [found[index] for index in range(len(numbers))]
