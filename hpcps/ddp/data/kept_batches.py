"""Recognizes a batch that a script has kept and trains on again, as with ``itertools.cycle`` or a replay buffer.

Such a batch keeps the weight of its split. That gives torchrun's gradient if all workers return to the same batch. A
script that chooses among earlier samples on each rank needs torchrun's batches, so its loader is not balanced.

`BatchSamples` recognizes a copy of an earlier batch by a few of its elements. Recording them does not wait for the
device.
"""

from __future__ import annotations

import enum
import weakref
from typing import Any, Generic, NamedTuple, TypeVar

import torch

from hpcps.ddp.checks.fingerprints import is_readable
from hpcps.torch.trace.op_trace import untraced

__all__ = ["KeptBatches", "Record", "Reuse", "BatchSamples"]

_NUM_COMPARED_BATCHES = 8
"""The first batches, whose rows are compared by value. Later ones are known only as a whole."""
_NUM_COMPARED_ELEMS = 1024
_MAX_SHAPES = 4096
_Label = TypeVar("_Label")
_NUM_ELEMS = 64
_MIN_UNUSUAL = 6
"""Elements that must differ from the median. Those of a sparse input may all be 0 in many batches."""
_NUM_BATCHES = 4096
"""The latest batches that are kept, in 1 MiB. A script that returns to older ones returns to some of these too."""


class Reuse(enum.IntEnum):
    """How a forward pass returns to earlier samples."""

    NONE = 0
    """It is on the latest batch."""
    REPLAY = 1
    """It has samples of earlier batches, although the loader has further ones."""
    AFTER_END = 2
    """The loader has ended: it is a further pass on the last batch, a kept batch, or a dummy."""


class Record(NamedTuple):
    """A batch that was trained on. ``number`` counts from 1, and is 0 if the batch is known only by its shape."""

    number: int
    size: int
    size_ratio: float


class KeptBatches:
    """The earlier batches of one loader. It holds none of their tensors.

    Attributes:
        size_ratios: the latest size ratio of each local size.
        split_totals: the global sizes of the batches that were split.
        has_further_passes: the script makes several passes per batch, as the equal batches have shown.
    """

    def __init__(self) -> None:
        self.size_ratios: dict[int, float] = {}
        self.split_totals: set[int] = set()
        self.has_further_passes = False
        self._equal_sizes: set[int] = set()
        self._num_trained = 0
        self._by_memory: weakref.WeakKeyDictionary[Any, dict[int, Record]] = weakref.WeakKeyDictionary()
        self._by_shape: dict[torch.Size, Record] = {}
        self._by_values: BatchSamples[Record] = BatchSamples()
        self._earlier_rows: set[bytes] = set()
        self._latest_rows: set[bytes] = set()

    @property
    def is_ambiguous(self) -> bool:
        """Whether a local size may have had several size ratios, because global batches differ in size."""
        return bool(self.split_totals) and len(self._equal_sizes) > 1

    def note_drawn(self, size: int, size_ratio: float, *, total: int) -> None:
        """Record a batch of this worker; ``total`` is the size of the global batch if that was split, and else 0."""
        self.size_ratios[size] = size_ratio
        self._equal_sizes.add(round(size / size_ratio) if total else size)
        if total:
            self.split_totals.add(total)

    def note_trained(self, first: torch.Tensor | None, *, size: int, size_ratio: float, compares: bool) -> None:
        """Record the first input of the first pass on a batch, and its rows if the workers' batches are still equal."""
        self._num_trained += 1
        self._earlier_rows |= self._latest_rows
        self._latest_rows = set()
        if not (compares and self._num_trained <= _NUM_COMPARED_BATCHES):
            self._earlier_rows.clear()
        if first is None or not _is_plain(first):
            return
        if compares and self._num_trained <= _NUM_COMPARED_BATCHES and len(first) == size:
            self._latest_rows = set(_rows(first))
        record = Record(self._num_trained, size, size_ratio)
        self._by_memory.setdefault(first.untyped_storage(), {})[int(first.storage_offset())] = record
        if size_ratio:  # the copy of an equal batch has torchrun's samples
            self._by_values.add(first, record)
        if len(first) != size and len(self._by_shape) < _MAX_SHAPES:
            self._by_shape[first.shape] = record._replace(number=0)

    def recall(self, first: torch.Tensor | None) -> Record | None:
        """Return the batch whose first input this was, or is a copy of."""
        if first is None or not _is_plain(first):
            return None
        views = self._by_memory.get(first.untyped_storage(), {})
        return views.get(int(first.storage_offset())) or self._by_values.find(first) or self._by_shape.get(first.shape)

    def is_earlier(self, first: torch.Tensor | None) -> bool:
        """Return whether an input is a batch before the latest, or mostly rows of such batches."""
        record = self.recall(first)
        if record is not None and record.number:
            return record.number != self._num_trained
        return first is not None and 2 * self.count_earlier_rows(first) > len(first)

    def count_earlier_rows(self, first: torch.Tensor) -> int:
        """Return how many rows of an input are those of the first batches, but not of the latest."""
        if not (self._earlier_rows and _is_plain(first)):
            return 0
        return sum(row in self._earlier_rows and row not in self._latest_rows for row in _rows(first))


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.layout is torch.strided and not tensor.is_nested


def _rows(tensor: torch.Tensor) -> list[bytes]:
    """Return some elements of each row; none if rows are too short to tell samples apart, as labels are."""
    if tensor.dim() < 2 or tensor.numel() < 2 * len(tensor) or not tensor.numel() or tensor.is_complex():
        return []
    with untraced():
        flat = tensor.detach().reshape(len(tensor), -1)
        values = flat[:, :: flat.size(1) // _NUM_COMPARED_ELEMS | 1].to("cpu").double().numpy()
    return [row.tobytes() for row in values]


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
