"""Finds the tensors whose values have changed, however they were written: ``p.data`` has no version counter.

A tensor's signature has the sum of the bits of each block of elements. Its last number also shows a permutation
within a block. It stays on the device.

Float32 on the CPU is read only once, for a checksum. In place of the sums the watch then keeps a sample of the
blocks, from which it estimates how much has changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from hpcps.engine.device.arrays import read_together
from hpcps.kernels import checksum

__all__ = ["WriteWatch", "bit_sum", "signature"]

_BLOCK_ELEMS = 255
"""Odd, so that the sum, which wraps around, changes if all signs or exponents change alike."""
_NUM_SAMPLED = 32
_PRIME = 2**31 - 1
_AS_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class WriteWatch:
    """Compares some tensors with their values at the last `note`, or at construction."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors
        self._noted: dict[int, torch.Tensor | _HostValues] = {}
        self.note()

    def note(self, indices: Iterable[int] | None = None) -> None:
        """Remember the present values of all tensors, or of some."""
        for index in range(len(self._tensors)) if indices is None else indices:
            tensor = self._tensors[index]
            old = self._noted.get(index)
            if isinstance(old, _HostValues) and old.is_view_of(tensor):
                old.note()
            else:
                words = _host_words(tensor) if tensor.is_contiguous() else None  # a copy would stay in memory
                self._noted[index] = signature(tensor) if words is None else _HostValues(words)

    def changed(self, indices: Iterable[int] | None = None) -> dict[int, float]:
        """Return the changed fraction of the signature, by the index of each changed tensor. Waits for the device."""
        fracs: dict[int, float] = {}
        counts: dict[tuple[int, int], torch.Tensor] = {}
        for index in range(len(self._tensors)) if indices is None else indices:
            old = self._noted[index]
            if isinstance(old, _HostValues):
                if frac := old.changed_frac(self._tensors[index]):
                    fracs[index] = frac
                continue
            new = signature(self._tensors[index])
            if new.shape != old.shape or new.dtype != old.dtype:
                fracs[index] = 1.0
            elif not (new.is_cpu and old.is_cpu and torch.equal(new, old)):
                counts[index, len(old)] = (new != old.to(new.device)).sum()
        for (index, length), count in zip(counts, read_together(list(counts.values())), strict=True):
            if count:
                # The last number changes with any other, and a single one may just have been clamped.
                fracs[index] = max(1, count - 1) / max(2, length - 1)
        return fracs


class _HostValues:
    """The checksum and the sample of a tensor's `_host_words`. It keeps the views, which are slow to make."""

    def __init__(self, words: NDArray[np.int32]) -> None:
        num_blocks, num_last = divmod(words.size, _BLOCK_ELEMS)
        end = words.size - num_last
        self._stride = (num_blocks + num_last) // _NUM_SAMPLED | 1
        self._place = words.ctypes.data, words.size, torch.float32
        self._bytes = words.view(np.uint8)
        self._blocks = words[:end].reshape(-1, _BLOCK_ELEMS)[:: self._stride]
        self._last = words[end + -num_blocks % self._stride :: self._stride]
        self.note()

    def is_view_of(self, tensor: torch.Tensor) -> bool:
        return (
            tensor.is_cpu
            and tensor.is_contiguous()
            and self._place == (tensor.data_ptr(), tensor.numel(), tensor.dtype)
        )

    def note(self) -> None:
        self._checksum = checksum(self._bytes)
        self._sample = self._blocks.copy(), self._last.copy()

    def changed_frac(self, tensor: torch.Tensor) -> float:
        found = self._bytes if self.is_view_of(tensor) else _host_words(tensor)
        if found is not None and checksum(found.view(np.uint8)) == self._checksum:
            return 0.0
        if (tensor.numel(), tensor.dtype) != self._place[1:]:
            return 1.0
        blocks, last = self._sample
        old = np.concatenate([blocks.sum(axis=1, dtype=np.int32), last])
        new = signature(tensor).cpu().numpy()[: -1 : self._stride]
        return max(1, int((new != old).sum())) / max(2, len(old))


def bit_sum(tensor: torch.Tensor) -> torch.Tensor:
    """Return the wrapping sum of the bits of all elements, which is the same on every device and in any order."""
    values = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    return values.view(kind := _AS_INTEGERS[values.itemsize]).sum(dtype=kind).long()


def signature(tensor: torch.Tensor) -> torch.Tensor:
    """Return numbers that change with the values of a tensor."""
    values = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    words = values.reshape(-1).view(_AS_INTEGERS[values.itemsize])
    end = words.numel() - words.numel() % _BLOCK_ELEMS
    blocks = words[:end].view(-1, _BLOCK_ELEMS)
    across = (blocks.sum(dim=0, dtype=words.dtype) if end else words).long() % _PRIME
    last = (across * torch.arange(1, len(across) + 1, device=across.device) ** 2).sum(0, keepdim=True) % _PRIME
    return torch.cat([blocks.sum(dim=1, dtype=words.dtype), words[end:], last.to(words.dtype)])


def _host_words(tensor: torch.Tensor) -> NDArray[np.int32] | None:
    """Return the bits of a float32 tensor on the CPU, where numpy has less overhead per call; else None."""
    if not (tensor.is_cpu and tensor.dtype is torch.float32 and tensor.numel()):
        return None
    return tensor.detach().numpy().ravel().view(np.int32)
