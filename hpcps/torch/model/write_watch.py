"""Finds the tensors whose values have changed, however they were written: ``p.data`` has no version counter.

A tensor's signature has the sum of the bits of each block of elements. Its last number comes from the sums across
blocks, which show a permutation within one. It stays on the device.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray

from hpcps.torch.device.host_bridge import read_together

__all__ = ["WriteWatch", "signature"]

_BLOCK_ELEMS = 255
"""Odd, so that the sum, which wraps around, changes if all signs or exponents change alike."""
_PRIME = 2**31 - 1
_WEIGHTS = np.arange(1, _BLOCK_ELEMS + 1) ** 2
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
    if tensor.is_cpu and tensor.dtype is torch.float32 and tensor.numel():  # numpy has less overhead per call
        array = tensor.detach().numpy().ravel().view(np.int32)
        columns = array
        if num_blocks := array.size // _BLOCK_ELEMS:
            columns = np.add.reduce(array[: num_blocks * _BLOCK_ELEMS].reshape(num_blocks, -1), dtype=np.int32)
        found = np.add.reduceat(array, _starts(array.size), dtype=np.int32)
        return torch.from_numpy(np.append(found, np.int32(columns @ _WEIGHTS[: columns.size] % _PRIME)))
    values = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    words = values.reshape(-1).view(_AS_INTEGERS[values.itemsize])
    end = words.numel() - words.numel() % _BLOCK_ELEMS
    blocks = words[:end].view(-1, _BLOCK_ELEMS)
    across = (blocks.sum(dim=0, dtype=words.dtype) if end else words).long() % _PRIME
    last = (across * torch.arange(1, len(across) + 1, device=across.device) ** 2).sum(0, keepdim=True) % _PRIME
    return torch.cat([blocks.sum(dim=1, dtype=words.dtype), words[end:], last.to(words.dtype)])


@functools.cache
def _starts(numel: int) -> NDArray[np.intp]:
    """Of the blocks, and of each element behind the last one."""
    end = numel - numel % _BLOCK_ELEMS
    return np.concatenate([np.arange(0, end, _BLOCK_ELEMS), np.arange(end, numel)])
