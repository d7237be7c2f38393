"""Gives a reference to ``p.grad`` the meaning that it has in plain PyTorch, although the reducer reuses one buffer.

A gradient that the script has cleared keeps its values. One that it adds to shows the sum. ``p.grad`` shares the
buffer's memory, and either case costs a copy only if the script really holds the tensor or a view of it.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils import dlpack
from torch.utils.weak import TensorWeakRef

from hpcps.errors import DataError
from hpcps.torch.gradient.exposed import resolved
from hpcps.torch.intercept.patches import watch_arrays
from hpcps.torch.intercept.storage import CAN_MOVE_STORAGE, count_uses, move_storage

__all__ = ["GradientAliases"]

_on_host: weakref.WeakValueDictionary[int, _Alias] = weakref.WeakValueDictionary()
"""The aliases that numpy could view, by the ``id`` of their storage."""


class _Alias:
    """A second storage object on the memory of ``view``. It counts the script's tensors, and can move them all."""

    def __init__(self, view: torch.Tensor) -> None:
        self.view = view
        with torch.inference_mode(False):
            self.tensor: torch.Tensor = dlpack.from_dlpack(dlpack.to_dlpack(view))  # type: ignore[attr-defined]
        self.storage: Any = self.tensor.untyped_storage()
        self.is_moved = False
        self._num_own_uses = count_uses(self.tensor)
        if view.is_cpu:
            _on_host[id(self.storage)] = self
            watch_arrays(_move_before_array)

    @property
    def is_used(self) -> bool:
        return count_uses(self.tensor) > self._num_own_uses

    def backs(self, tensor: torch.Tensor | None) -> bool:
        return tensor is not None and tensor.layout is torch.strided and tensor.untyped_storage() is self.storage

    def move(self) -> None:
        if not self.is_moved:
            move_storage(self.tensor)
        self.is_moved = True


class _WeakView:
    """A weak reference to a tensor that lasts as long as any view of its memory."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = TensorWeakRef(tensor)
        self._storage = StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]
        self._dtype = tensor.dtype
        self._layout = tensor.storage_offset(), tensor.shape, tensor.stride()

    def get(self) -> torch.Tensor | None:
        tensor: torch.Tensor | None = self._tensor()
        if tensor is not None:
            return tensor
        storage: Any = torch.UntypedStorage._new_with_weak_ptr(self._storage.cdata)
        if storage is None:
            return None
        with torch.inference_mode(False):
            return torch.empty(0, dtype=self._dtype, device=storage.device).set_(storage, *self._layout)


class GradientAliases:
    """The tensors that the script has seen as ``p.grad``, by parameter index."""

    def __init__(self) -> None:
        self._aliases: dict[int, _Alias] = {}
        self._exposed: dict[int, TensorWeakRef] = {}
        """Weak references to the results of `expose`."""
        self._continued: dict[int, _WeakView] = {}
        """The tensors that the gradient in progress adds to."""
        self._outdated: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Continued tensors that cannot show a sharded gradient, each with a copy."""

    def expose(self, index: int, values: torch.Tensor, *, is_buffer: bool) -> torch.Tensor:
        """Return the tensor for ``p.grad``. It is never the reducer's own, which ``p.grad.data = ...`` would move."""
        if (tensor := self._pop_continued(index)) is not None:
            if tensor.data_ptr() != values.data_ptr():
                tensor.copy_(values)
        elif not (is_buffer and values.numel()):
            tensor = values.detach()
        elif CAN_MOVE_STORAGE:
            alias = self._aliases.get(index)
            if alias is None or alias.is_moved or alias.view is not values:
                alias = self._aliases[index] = _Alias(values)
            tensor = alias.tensor.detach()
        else:  # a kept view could not leave the buffer, so this is a copy, as by default in DDP
            tensor = values.clone()
        self._exposed[index] = TensorWeakRef(tensor)
        return tensor

    def note_taken(self, index: int, gradient: torch.Tensor | None) -> None:
        """Record the tensor that leaves ``p.grad``. One that the script has assigned is its own, and is not written."""
        own = self._exposed[index]() if gradient is not None and index in self._exposed else None
        if own is resolved(gradient) and own is not None:
            self.continue_in(index, own)

    def continue_in(self, index: int, tensor: torch.Tensor) -> None:
        """Show the next value of a gradient in this tensor, if the script still holds it then."""
        if 0 not in tensor.stride():  # an expanded tensor cannot hold other values
            self._continued[index] = _WeakView(tensor)

    def take_continued(self, index: int) -> torch.Tensor | None:
        """Return that tensor with memory of its own, or None if the script does not hold it."""
        alias = self._aliases.get(index)
        is_used = alias is not None and alias.is_used
        tensor = self._pop_continued(index)
        if alias is not None and alias.backs(tensor):
            if not is_used:
                return None
            self._aliases.pop(index).move()
        return tensor

    def move_cleared(self, params: Sequence[torch.Tensor]) -> None:
        """Move the cleared gradients that the script still holds out of the buffer, before that is written."""
        for index, alias in list(self._aliases.items()):
            if alias.is_used and index not in self._continued and not alias.backs(resolved(params[index].grad)):
                self._aliases.pop(index).move()

    def note_sharded(self, index: int) -> None:
        """Record that no tensor can show the next value of a gradient."""
        if (tensor := self.take_continued(index)) is not None:
            self._outdated.append((tensor, tensor.clone()))

    def check_outdated(self) -> None:
        """Refuse a write that was meant for a sharded gradient."""
        if not all(torch.allclose(tensor, copy, rtol=0, atol=0, equal_nan=True) for tensor, copy in self._outdated):
            raise DataError(
                "cannot change a sharded gradient through a reference to p.grad from no_sync; change it before the"
                " last backward pass, or use gradients='replicated'"
            )

    def reset(self) -> None:
        """Begin a new gradient."""
        self._continued.clear()
        self._outdated.clear()

    def _pop_continued(self, index: int) -> torch.Tensor | None:
        return self._continued.pop(index).get() if index in self._continued else None


def _move_before_array(tensor: torch.Tensor) -> None:
    """A numpy array keeps its address, so a gradient must leave the buffer before it becomes one."""
    held = resolved(tensor)
    if type(held) is torch.Tensor and torch._C._has_storage(held):
        alias = _on_host.get(id(held.untyped_storage()))
        if alias is not None:
            alias.move()
