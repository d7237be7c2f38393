"""Finds the tensors whose values have changed, however they were written: ``p.data`` has no version counter.

A tensor's signature has the sum of the bits of each block of elements. It stays on the device, and takes one pass.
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

    def changed(self) -> dict[int, float]:
        """Return the changed fraction of the signature, by the index of each changed tensor. Waits for the device."""
        fracs: dict[int, float] = {}
        counts: dict[int, torch.Tensor] = {}
        for index, old in enumerate(self._signatures):
            new = signature(self._tensors[index])
            if new.shape != old.shape or new.dtype != old.dtype:
                fracs[index] = 1.0
            elif not (new.is_cpu and old.is_cpu and torch.equal(new, old)):
                counts[index] = (new != old.to(new.device)).sum()
        for index, count in zip(counts, read_together(list(counts.values())), strict=True):
            if count:
                fracs[index] = count / max(2, len(self._signatures[index]))  # one number may just have been clamped
        return fracs


def signature(tensor: torch.Tensor) -> torch.Tensor:
    """Return numbers that change with the values of a tensor."""
    if tensor.is_cpu and tensor.dtype is torch.float32 and tensor.numel():  # numpy has less overhead per call
        array = tensor.detach().numpy().ravel().view(np.int32)
        return torch.from_numpy(np.add.reduceat(array, _starts(array.size), dtype=np.int32))
    values = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    words = values.reshape(-1).view(_AS_INTEGERS[values.itemsize])
    end = words.numel() - words.numel() % _BLOCK_ELEMS
    if not end:
        return words.clone()
    return torch.cat([words[:end].view(-1, _BLOCK_ELEMS).sum(dim=1, dtype=words.dtype), words[end:]])


@functools.cache
def _starts(numel: int) -> NDArray[np.intp]:
    """Of the blocks, and of each element behind the last one."""
    end = numel - numel % _BLOCK_ELEMS
    return np.concatenate([np.arange(0, end, _BLOCK_ELEMS), np.arange(end, numel)])
