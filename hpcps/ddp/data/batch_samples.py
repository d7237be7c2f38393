"""Recognizes a copy of an earlier batch by a few of its elements. Recording them does not wait for the device."""

from __future__ import annotations

from typing import Generic, TypeVar

import torch

from hpcps.ddp.checks.fingerprints import is_readable
from hpcps.torch.trace.op_trace import untraced

__all__ = ["BatchSamples"]

_Label = TypeVar("_Label")
_NUM_ELEMS = 64
_MIN_UNUSUAL = 6
"""Elements that must differ from the median. Those of a sparse input may all be 0 in many batches."""
_NUM_BATCHES = 4096
"""The latest batches that are kept, in 1 MiB. A script that returns to older ones returns to some of these too."""


class BatchSamples(Generic[_Label]):
    """Evenly spaced elements of one input of each batch, with a label."""

    def __init__(self) -> None:
        self._table: torch.Tensor | None = None
        self._entries: dict[int, tuple[int, torch.Size, _Label]] = {}
        """By the row of the table: the number of the batch, its shape and its label."""
        self._num_added = 0
        self._indices: dict[int, torch.Tensor] = {}

    def add(self, tensor: torch.Tensor, label: _Label) -> None:
        """Record a dense tensor."""
        with untraced():
            if self._table is None:
                self._table = torch.empty(_NUM_BATCHES, _NUM_ELEMS, dtype=torch.float32, device=tensor.device)
            if (sample := self._sample(tensor)) is not None:
                row = self._num_added % _NUM_BATCHES
                self._table[row] = sample
                self._entries[row] = self._num_added, tensor.shape, label
                self._num_added += 1

    def find(self, tensor: torch.Tensor) -> _Label | None:
        """Return the label of the latest tensor with the same shape and elements. Waits for the device."""
        with untraced():
            if self._table is None or (sample := self._sample(tensor)) is None:
                return None
            sample = sample.float()
            is_telling = (sample != sample.median()).sum() >= _MIN_UNUSUAL
            rows = ((self._table[: len(self._entries)] == sample).all(1) & is_telling).nonzero().flatten().tolist()
        entries = (self._entries[row] for row in rows)
        labels = {number: label for number, shape, label in entries if shape == tensor.shape}
        return labels[max(labels)] if labels else None

    def _sample(self, tensor: torch.Tensor) -> torch.Tensor | None:
        numel = tensor.numel()
        if self._table is None or tensor.device != self._table.device:
            return None
        if tensor.requires_grad:  # a generator's output is no batch
            return None
        if not (is_readable(tensor) or (numel and tensor.dtype is torch.uint8)):  # bytes may be images here
            return None
        if numel not in self._indices:
            # The odd offsets keep the elements from all lying in one column, such as that of the first token.
            places = torch.arange(_NUM_ELEMS, device=tensor.device)
            self._indices = {numel: (places * numel // _NUM_ELEMS + 7 * places) % numel}
        return tensor.take(self._indices[numel])
