"""Gives each rank of ``spawn`` its own copy of the arguments, and the parent what the ranks wrote into their tensors.

``torch.multiprocessing`` moves such tensors to shared memory, and scripts collect results in them.
"""

from __future__ import annotations

import io
import pickle
import zlib
from collections.abc import Collection
from typing import Any

import torch

__all__ = ["TaskCopy"]


class TaskCopy:
    """A task in one process.

    Attributes:
        task: its function and arguments.
        tensors: the dense CPU tensors in it, in the same order in every copy.
        data: its pickle, in the parent.
    """

    def __init__(self, task: Any, tensors: list[torch.Tensor], data: bytes = b"") -> None:
        self.task = task
        self.tensors = [each.detach() for each in tensors]
        self.data = data
        self._digests = [] if data else list(map(_digest, self.tensors))

    @classmethod
    def dump(cls, task: Any) -> TaskCopy:
        """Describe the parent's task. Raises what pickle raises."""
        buffer = io.BytesIO()
        pickler = _ValuePickler(buffer)
        pickler.dump(task)
        pickler.dump(list(pickler.tensors))
        return cls(task, pickler.tensors, buffer.getvalue())

    @classmethod
    def load(cls, data: bytes) -> TaskCopy:
        """Build a rank's task."""
        unpickler = pickle.Unpickler(io.BytesIO(data))
        return cls(unpickler.load(), unpickler.load())

    def writes(self) -> dict[int, torch.Tensor]:
        """Return the tensors that this rank has changed, by their place in `tensors`."""
        return {place: each for place, each in enumerate(self.tensors) if _digest(each) != self._digests[place]}

    def merge(self, writes: Collection[dict[int, torch.Tensor]]) -> None:
        """Copy the elements that the ranks have changed into the parent's tensors."""
        for place in {place for each in writes for place in each}:
            tensor = self.tensors[place]
            before = tensor.clone()
            for after in (each[place] for each in writes if place in each):
                is_changed = (after != before) & ~(after.isnan() & before.isnan())
                tensor.copy_(torch.where(is_changed, after, tensor))


class _ValuePickler(pickle.Pickler):
    """Lists the tensors, and refuses objects that only a real child process can share with its parent."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []

    def reducer_override(self, value: Any) -> Any:
        if type(value).__module__.startswith(("multiprocessing.", "torch.multiprocessing.")):
            raise pickle.PicklingError(f"a multiprocessing {type(value).__name__} works only in child processes")
        if isinstance(value, torch.Tensor) and value.is_cpu and value.layout == torch.strided:
            if value.untyped_storage().is_shared():
                raise pickle.PicklingError("a tensor in shared memory would be copied")
            if type(value) is torch.Tensor and not (value.is_quantized or value.is_nested):  # a Parameter holds one
                self.tensors.append(value)
        return NotImplemented


def _digest(tensor: torch.Tensor) -> int:
    flat = torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor).view(-1)
    return zlib.crc32(flat.view(torch.uint8).numpy().data) if len(flat) else 0
