"""Copies the servers' values into a model's own parameters, and finds the shards that the script has changed since.

A response is written straight into parameters on the CPU. A shard is also kept as a flat tensor if it has 16-bit
parameters, whose exact values an edit of their neighbors must not round; if it is on a device, for an asynchronous
upload; and in a single process, whose server steps that tensor.

Torch does not track writes such as ``p.data.clamp_()``, so edits are found by checksums. They cover all values in every
step, because a clamp may change a single one, at any time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.core.layout import Shard
from hpcps.kernels import checksum
from hpcps.torch.device.arrays import AS_TORCH, as_array, as_tensor, read_together
from hpcps.torch.device.devices import accelerator, pin, pinnable_zeros
from hpcps.torch.model.shard_parameters import change_piece_, read_piece
from hpcps.worker.client import Array

__all__ = ["ShardValues"]

_COLUMNS = 1021
"""Of a device's checksum. A prime, so that values that are permuted also change columns."""


@dataclass(frozen=True, slots=True)
class _Destination:
    dtype: str
    write: Callable[[Array], None]

    def __setitem__(self, _: slice, values: Array) -> None:
        self.write(values)


class ShardValues:
    """The values of some parameters, by shard key.

    Args:
        params: the parameters, numbered as in the shards.
        shards: all shards.
        stepped_like: in a single process, each shard's gradient, on whose device the server steps the values.

    Attributes:
        destinations: where pull responses go. Call `wait_uploads` before they are written, and `note` afterwards.
    """

    def __init__(
        self, params: Sequence[torch.Tensor], shards: Sequence[Shard], *, stepped_like: Sequence[Array] = ()
    ) -> None:
        self._params = params
        self._shards = shards
        self._kept = {key: torch.zeros_like(as_tensor(gradient)) for key, gradient in enumerate(stepped_like)}
        for shard in shards[len(stepped_like) :]:
            own = [params[piece.tensor] for piece in shard.pieces]
            if any(param.itemsize == 2 or not param.is_cpu for param in own):
                self._kept[shard.key] = pinnable_zeros(shard.numel, AS_TORCH[shard.dtype])
                if not own[0].is_cpu:
                    pin(self._kept[shard.key], own[0].device)
        self._uploads: dict[torch.device, Any] = {}
        """By device, the event that follows the last upload."""
        self._sums: dict[tuple[int, torch.device], Any] = {}
        self.destinations = [_Destination(shard.dtype, partial(self._write, shard)) for shard in shards]

    def read(self, key: int, out: Array | None = None) -> Array:
        """Return a shard's values as the script has left them; in ``out`` unless the shard is kept."""
        shard = self._shards[key]
        flat = self._kept.get(key)
        if flat is None:
            flat = as_tensor(np.empty(shard.numel, shard.dtype) if out is None else out)
        for piece in shard.pieces:
            part = flat[piece.offset : piece.offset + piece.numel]
            own = read_piece(self._params[piece.tensor], piece).to(flat.device)
            part.copy_(own if own.dtype == part.dtype else part.where(part.to(own.dtype) == own, own))
        return as_array(flat)

    def note(self, keys: Iterable[int]) -> None:
        """Watch these shards from now on, which equal the servers'."""
        self._sums = self._checksums(keys)

    def find_edits(self) -> list[int]:
        """Return the watched shards that have changed since `note`. Waits once for each device."""
        new = self._checksums({key for key, _ in self._sums})
        differs = {place: sums != self._sums.get(place) for place, sums in new.items()}
        on_devices = {place: flags.any() for place, flags in differs.items() if torch.is_tensor(flags)}
        differs |= zip(on_devices, read_together(list(on_devices.values())), strict=True)
        return sorted({key for (key, _), flag in differs.items() if flag})

    def wait_uploads(self) -> None:
        """Wait until no device reads the kept values."""
        for event in self._uploads.values():
            if not event.query():
                event.synchronize()

    def _write(self, shard: Shard, values: Array) -> None:
        flat = as_tensor(values)
        if shard.key in self._kept and self._kept[shard.key].data_ptr() != flat.data_ptr():
            flat = self._kept[shard.key].copy_(flat)
        device = self._params[shard.pieces[0].tensor].device
        if shard.key in self._kept and flat.is_cpu and device.type != "cpu":
            flat = flat.to(device, non_blocking=True)
            module = accelerator(device)
            self._uploads[device] = module.Event()
            self._uploads[device].record(module.current_stream(device))
        for piece in shard.pieces:
            given = flat[piece.offset : piece.offset + piece.numel]
            change_piece_(self._params[piece.tensor], piece, given, torch.Tensor.copy_)

    def _checksums(self, keys: Iterable[int]) -> dict[tuple[int, torch.device], Any]:
        parts: dict[tuple[int, torch.device], list[torch.Tensor]] = {}
        for key in keys:
            for piece in self._shards[key].pieces:
                own = read_piece(self._params[piece.tensor], piece)
                parts.setdefault((key, own.device), []).append(own)
        return {place: _checksum(each) for place, each in parts.items()}


def _checksum(parts: Sequence[torch.Tensor]) -> list[int] | torch.Tensor:
    """Return numbers that change with the bits of some flat tensors. They stay on the device of those."""
    if parts[0].is_cpu:
        return [checksum(each.view(torch.uint8).numpy()) for each in parts]
    padding = parts[0].new_zeros(-sum(map(torch.numel, parts)) % (4 * _COLUMNS))
    return torch.cat([*parts, padding]).view(torch.int64).view(-1, _COLUMNS).sum(0)
