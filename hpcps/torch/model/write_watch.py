"""Finds the tensors whose values have changed, however they were written: ``p.data`` has no version counter.

A tensor's signature has the sum of the bits of each block of elements. Its last number also shows a permutation
within a block: on the CPU it is a checksum, which alone tells an unchanged tensor. It stays on the device.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from hpcps.kernels import checksum
from hpcps.torch.device.host_bridge import read_together

__all__ = ["WriteWatch", "signature"]

_BLOCK_ELEMS = 255
"""Odd, so that the sum, which wraps around, changes if all signs or exponents change alike."""
_PRIME = 2**31 - 1
_AS_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class WriteWatch:
    """Compares some tensors with their values at the last `note`, or at construction."""

    def __init__(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors = tensors
        self._signatures = [signature(each) for each in tensors]

    def note(self, indices: Iterable[int] | None = None) -> None:
        """Remember the present values of all tensors, or of some."""
        for index in range(len(self._tensors)) if indices is None else indices:
            self._signatures[index] = signature(self._tensors[index])

    def changed(self, indices: Iterable[int] | None = None) -> dict[int, float]:
        """Return the changed fraction of the signature, by the index of each changed tensor. Waits for the device."""
        fracs: dict[int, float] = {}
        counts: dict[int, torch.Tensor] = {}
        for index in range(len(self._tensors)) if indices is None else indices:
            old = self._signatures[index]
            words = _host_words(self._tensors[index])
            if words is not None and old.is_cpu and _checksum(words) == old.numpy()[-1]:
                continue
            new = signature(self._tensors[index])
            if new.shape != old.shape or new.dtype != old.dtype:
                fracs[index] = 1.0
            elif not (new.is_cpu and old.is_cpu and torch.equal(new, old)):
                counts[index] = (new != old.to(new.device)).sum()
        for index, count in zip(counts, read_together(list(counts.values())), strict=True):
            if count:
                # The last number changes with any other, and a single one may just have been clamped.
                fracs[index] = max(1, count - 1) / max(2, len(self._signatures[index]) - 1)
        return fracs


def signature(tensor: torch.Tensor) -> torch.Tensor:
    """Return numbers that change with the values of a tensor."""
    if (array := _host_words(tensor)) is not None:
        starts = _starts(array.size)
        found = np.empty(starts.size + 1, np.int32)
        np.add.reduceat(array, starts, dtype=np.int32, out=found[:-1])
        found[-1] = _checksum(array)
        return torch.from_numpy(found)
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


def _checksum(words: NDArray[np.int32]) -> int:
    return checksum(words.view(np.uint8)) % _PRIME


@functools.cache
def _starts(numel: int) -> NDArray[np.intp]:
    """Of the blocks, and of each element behind the last one."""
    end = numel - numel % _BLOCK_ELEMS
    return np.concatenate([np.arange(0, end, _BLOCK_ELEMS), np.arange(end, numel)])
