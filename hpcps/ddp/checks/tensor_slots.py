"""Finds the long-lived tensors of a script, and reads them later without keeping them alive."""

from __future__ import annotations

import heapq
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias, TypeVar

import torch

from hpcps.core.instances import instances, subclasses
from hpcps.ddp.checks.fingerprints import Fingerprint, fingerprint, is_readable
from hpcps.torch.trace.op_trace import untraced

__all__ = ["Census", "Slot", "evenly_spaced", "process_objects", "slots_of"]

_Item = TypeVar("_Item")
_Getter: TypeAlias = Callable[[], object]
_KINDS = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)
_MAX_NAMED = 4096
_MAX_LOOSE = 512
"""Tensors of modules and optimizers, and others, that get a slot. A dataset may hold millions."""
_SEARCH_COST_FRAC = 0.002
"""Of the run's time, for finding the objects that the script has made since the last search."""


@dataclass(slots=True)
class Slot:
    """A place that holds a tensor.

    Attributes:
        name: for messages.
        get: returns what is there.
        numel: the size of the tensor.
        last: its fingerprint at an earlier time.
        change: by how much that differed from the one before.
    """

    name: str
    get: _Getter
    numel: int
    last: Fingerprint
    change: float = 0.0

    def read(self) -> Fingerprint | None:
        """Return the fingerprint of the tensor, or None if the place no longer holds one of its kind."""
        tensor = self.get()
        if not (isinstance(tensor, torch.Tensor) and is_readable(tensor) and tensor.numel() == self.numel):
            return None
        with untraced():
            return fingerprint(tensor)


class Census:
    """Weak references to a script's modules, and to its tensors outside modules and optimizers.

    Attributes:
        find: returns the tensors, modules and optimizers to look at.
    """

    def __init__(self) -> None:
        self.find: Callable[[], Iterable[Any]] = tuple
        self._modules: list[weakref.ref[torch.nn.Module]] = []
        self._tensors: list[weakref.ref[torch.Tensor]] = []
        self._found: list[weakref.ref[torch.Tensor]] | None = None
        self._batches: list[weakref.ref[torch.Tensor]] = []
        self._next_s = 0.0

    def search(self) -> list[Any]:
        """Return the result of `find`, and remember it."""
        began_s = time.monotonic()
        objects = list(self.find())
        self._modules = [weakref.ref(each) for each in objects if issubclass(type(each), torch.nn.Module)]
        others = {id(get()) for _, get in _named_places(objects)} | {id(each()) for each in self._batches}
        tensors = (each for each in objects if type(each) in (torch.Tensor, torch.nn.Parameter) and each.is_leaf)
        loose = heapq.nlargest(_MAX_LOOSE, (each for each in tensors if id(each) not in others), key=_likeness_to_state)
        self._found = [weakref.ref(each) for each in loose]
        self._next_s = began_s + (time.monotonic() - began_s) / _SEARCH_COST_FRAC
        return objects

    def refresh(self) -> None:
        """Run between two steps. New tensors count from the next call on, when a loop has replaced its variables."""
        if self._found is not None:
            self._tensors = self._found
            self._found = None
        elif time.monotonic() >= self._next_s:
            self.search()

    def modules(self) -> list[torch.nn.Module]:
        """Return those that still exist."""
        return [found for each in self._modules if (found := each()) is not None]

    def note_batches(self, tensors: Iterable[torch.Tensor]) -> None:
        """Leave out the tensors of the coming step's batches, of which the last may outlive it."""
        self._batches = [weakref.ref(each) for each in tensors]
        ids = {id(each()) for each in self._batches}
        for known in (self._tensors, self._found or []):
            known[:] = [each for each in known if id(each()) not in ids]

    def tensors(self) -> list[torch.Tensor]:
        """Return those that still exist."""
        return [found for each in self._tensors if (found := each()) is not None]


def process_objects() -> list[Any]:
    """Return the tensors, modules and optimizers of this process."""
    return instances(subclasses(_KINDS))


def slots_of(objects: Iterable[Any]) -> list[Slot]:
    """Return the slots of the floating-point tensors among some objects and in them, apart from gradients.

    Modules and optimizers may rebind their tensors, so theirs are found by name, and all others by identity.
    """
    objects = list(objects)
    tensors = [each for each in objects if type(each) in (torch.Tensor, torch.nn.Parameter) and each.is_leaf]
    gradients = (each.grad for each in tensors if each.requires_grad and each.grad is not None)
    excluded = {each.untyped_storage()._cdata for each in gradients if is_readable(each)}
    named = {id(get()): (name, get) for name, get in _named_places(objects)}
    # A loose single value is often a loss that the script reduces only when it logs it.
    loose = (each for each in tensors if each.is_floating_point() and each.numel() > 1 and id(each) not in named)
    places = evenly_spaced(list(named.values()), _MAX_NAMED)
    for each in heapq.nlargest(_MAX_LOOSE, loose, key=_likeness_to_state):
        places += [(f"a tensor of shape {list(each.shape)}", weakref.ref(each))] if is_readable(each) else []
    slots = []
    with untraced():
        for name, get in places:
            tensor = get()
            if not (isinstance(tensor, torch.Tensor) and is_readable(tensor) and tensor.is_floating_point()):
                continue
            if tensor.is_leaf and tensor.untyped_storage()._cdata not in excluded:
                slots.append(Slot(name, get, tensor.numel(), fingerprint(tensor)))
    return slots


def evenly_spaced(items: Sequence[_Item], count: int) -> list[_Item]:
    """Return at most ``count`` items, with the first and the last one."""
    if len(items) <= count:
        return list(items)
    return [items[index * (len(items) - 1) // (count - 1)] for index in range(count)]


def _likeness_to_state(tensor: torch.Tensor) -> tuple[bool, int]:
    """State has been written in place, or else is larger than a sample."""
    return not tensor.is_inference() and tensor._version > 0, tensor.numel()


def _named_places(objects: Iterable[Any]) -> Iterator[tuple[str, _Getter]]:
    for owner in objects:
        kind = type(owner)
        if issubclass(kind, torch.nn.Module):
            for table in ("_parameters", "_buffers"):
                found = vars(owner).get(table)
                for key in found if isinstance(found, dict) else ():
                    yield f"{kind.__name__}.{key}", partial(_of_module, weakref.ref(owner), table, key)
        elif issubclass(kind, torch.optim.Optimizer):
            for param, state in vars(owner).get("state", {}).items():
                for key in state if isinstance(param, torch.Tensor) and isinstance(state, dict) else ():
                    get = partial(_of_optimizer, weakref.ref(owner), weakref.ref(param), key)
                    yield f"the state {key} of {kind.__name__}", get


def _of_module(module: _Getter, table: str, key: str) -> object:
    owner = module()
    return None if owner is None else vars(owner)[table].get(key)


def _of_optimizer(optimizer: _Getter, param: _Getter, key: str) -> object:
    owner = optimizer()
    return None if owner is None else vars(owner)["state"].get(param(), {}).get(key)
