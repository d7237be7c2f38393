"""Compares a script's long-lived state before a step's first micro-batch and before its last, in every step.

It observes effects and no operators, so it also sees into compiled models, at a small cost for each tensor. It
needs no other worker, so it covers the last step of a run like any other. Versions show a write in place, and a few
elements of each tensor show one through ``.data`` or numpy.

A write to a module's tensor is certainly a leftover (``leftovers.py``). Any other tensor may be a library's workspace,
a replaced one may be a cache, and a changed Python value may serve a log, so these are only *doubts*.

`Attributes` finds which attributes of some objects have changed. A large model has many, so the loops over them are in
C.
"""

from __future__ import annotations

import bisect
import gc
import operator
import weakref
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, compress, count
from types import FunctionType, MethodType
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.checks.fingerprints import is_readable
from hpcps.ddp.checks.python_state import read_counters
from hpcps.ddp.checks.tensor_slots import Census
from hpcps.ddp.loss.inspection import BatchNorm
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import untraced

__all__ = ["Change", "StateWatch", "Attributes"]

_NUM_ELEMS = 64
_PLAIN = (torch.Tensor, torch.nn.Parameter)
_TABLES = ("_parameters", "_buffers", "_forward_hooks", "_forward_pre_hooks")


class Change(NamedTuple):
    """What a micro-batch has done to the state of this name."""

    name: str
    is_write: bool = False
    is_tensor: bool = True


class _Mark(NamedTuple):
    """A tensor at an earlier time. Its ``elements`` are a view, which keeps the address from being reused."""

    name: str
    tensor: weakref.ref[torch.Tensor]
    version: int
    elements: torch.Tensor


class _Marks:
    """Some named tensors, as they are now."""

    def __init__(self, tensors: Iterable[tuple[str, torch.Tensor]]) -> None:
        groups: defaultdict[object, list[_Mark]] = defaultdict(list)
        for name, each in tensors:
            numel = each.numel()
            stride = numel // _NUM_ELEMS + 1 | 1  # odd, so that the elements are not those of one column
            elements = each.detach().as_strided((-(-numel // stride),), (stride,))
            groups[each.device, each.dtype].append(_Mark(name, weakref.ref(each), each._version, elements))
        self._groups = list(groups.values())
        self._before = self._values()
        self._unequal: list[torch.Tensor] = []
        self._changes: list[Change] = []
        self._num_collections = _num_collections()

    def compare(self, *, num_writes: int = 0, by_value: bool = True) -> None:
        """Compare them with the present, which may have ``num_writes`` more. It does not wait for a device."""
        may_be_garbage = _num_collections() != self._num_collections
        for mark in (each for group in self._groups for each in group):
            tensor = mark.tensor()
            if not mark.elements.untyped_storage().nbytes():  # offloading frees a storage, which must not be read
                self._changes.append(Change(mark.name))
                by_value = False
            elif mark.elements._version > mark.version + num_writes:
                self._changes.append(Change(mark.name, is_write=True))
            elif not may_be_garbage if tensor is None else tensor.data_ptr() != mark.elements.data_ptr():
                self._changes.append(Change(mark.name))
        if by_value:
            self._unequal = [old != new for old, new in zip(self._before, self._values(), strict=True)]

    def changes(self) -> list[Change]:
        """Return what `compare` has found. Waits for the devices."""
        found = list(self._changes)
        for group, unequal in zip(self._groups, self._unequal, strict=False):
            if unequal.any():
                parts = zip(group, torch.split(unequal.cpu(), [each.elements.nbytes for each in group]), strict=True)
                found += [Change(mark.name, is_write=True) for mark, part in parts if part.any()]
        return found

    def _values(self) -> list[torch.Tensor]:
        """As bytes, because NaN is unequal to itself."""
        with torch._C._DisableAutocast():  # it refuses to concatenate the other 16-bit type
            return [torch.cat([each.elements for each in group]).view(torch.uint8) for group in self._groups]


class StateWatch:
    """The watch of one step. Create it before the first micro-batch.

    Args:
        models: the script's DDP models.
        census: its other modules and tensors.
        owners: further objects whose attributes are state, such as a trainer.
        batches: the step's, which are no state.

    Attributes:
        sizes: the number of elements of each tensor that is an attribute, by its name.
    """

    def __init__(
        self, models: Sequence[DistributedDataParallel], census: Census, *, owners: Sequence[Any], batches: object
    ) -> None:
        modules = census.modules()
        known = set(map(id, modules))
        modules += [layer for model in models if id(model.module) not in known for layer in model.module.modules()]
        self._is_source = all(model.process_group.rank() == 0 for model in models)
        self._attributes = Attributes([*owners, *modules])
        self._has_one_model = len(models) == 1
        self._counters = read_counters(self._attributes.code)
        named = self._attributes.tensors
        self._changes: list[Change] = []
        self._compared: list[_Marks] = []
        tensors = _state(named, _without_used_maps(census.tensors(), models), modules=modules, batches=batches)
        self.sizes = {name: each.numel() for name, each in named if type(each) in _PLAIN}
        sent = {_storage(each) for model in models for each in model.modules_buffers if is_readable(each)}
        self._buffers = [pair for pair in tensors if sent and _storage(pair[1]) in sent]
        with untraced():
            self._marks = [_Marks(pair for pair in tensors if not sent or _storage(pair[1]) not in sent)]
            self._marks.append(_Marks(self._buffers))

    def end_forward(self) -> None:
        """Run after a forward pass. In a step's first, DDP overwrites its buffers with those of the first rank."""
        if self._buffers and self._marks:
            with untraced():
                self._marks[-1].compare(num_writes=1, by_value=self._is_source)
                self._compared.append(self._marks.pop())
                self._marks.append(_Marks(self._buffers))
        if self._has_one_model:  # or else the first pass of another may follow
            self._buffers = []

    def compare(self) -> None:
        """Run before the step's last micro-batch, which may leave anything."""
        with untraced():
            for marks in self._marks:
                marks.compare()
        self._compared += self._marks
        self._marks = []
        self._changes = [Change(name, is_tensor=torch.is_tensor(value)) for name, value in self._attributes.changed()]
        counters = read_counters(self._attributes.code).items() - self._counters.items()
        self._changes += [Change(key[1], is_tensor=False) for key, _ in counters if key in self._counters]

    def changes(self) -> list[Change]:
        """Return what `compare` has found. Waits for the devices."""
        with untraced():
            return sorted({*self._changes, *(each for marks in self._compared for each in marks.changes())})


def _state(
    named: list[tuple[str, torch.Tensor]], loose: list[torch.Tensor], *, modules: Iterable[Any], batches: object
) -> list[tuple[str, torch.Tensor]]:
    """Return each tensor once, apart from what a micro-batch may write: gradients, statistics and its batch."""
    found = {id(each): (name, each) for name, each in named}
    found |= {id(each): (f"a tensor of shape {list(each.shape)}", each) for each in loose if id(each) not in found}
    pairs = [pair for pair in found.values() if _has_plain_memory(pair[1])]
    free = [each.grad for _, each in pairs if each.requires_grad and each.is_leaf and each.grad is not None]
    free += [buffer for each in modules if isinstance(each, BatchNorm) for buffer in each.buffers()]
    storages = {
        _storage(each)
        for each in (*free, *tensors_in(batches))
        if each.layout is torch.strided and type(each) in _PLAIN
    }
    return [pair for pair in pairs if _storage(pair[1]) not in storages]


def _without_used_maps(tensors: list[torch.Tensor], models: Sequence[DistributedDataParallel]) -> list[torch.Tensor]:
    """DDP marks its used parameters in two vectors, which a trace makes visible to Python. It names only one."""
    maps = [each.reducer._get_local_used_map() for each in models if each.find_unused_parameters or each.static_graph]
    forms = {(each.dtype, each.shape) for each in maps if each is not None}
    return [each for each in tensors if not each.is_nested and (each.dtype, each.shape) not in forms]


def _has_plain_memory(tensor: torch.Tensor) -> bool:
    """The elements of a view may overlap, and so be more than its storage holds."""
    if not is_readable(tensor) or tensor.is_inference():
        return False
    return bool(tensor.storage_offset() * tensor.itemsize + tensor.nbytes <= tensor.untyped_storage().nbytes())


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage()._cdata)


def _num_collections() -> int:
    return int(gc.get_stats()[-1]["collections"])


class Attributes:
    """The attributes, parameters and buffers of some objects, as they are now. It keeps their values alive.

    Attributes:
        tensors: those that are tensors, with their names.
        code: the objects' classes, and the functions among their attributes and hooks.
    """

    def __init__(self, owners: Sequence[Any]) -> None:
        # Most modules are torch's layers and containers, whose code changes only their parameters and buffers.
        own_kinds = {kind for kind in set(map(type, owners)) if not kind.__module__.startswith("torch.nn.")}
        self._owners = [each for each in owners if type(each) in own_kinds]
        self._tables: list[dict[str, Any]] = list(map(vars, self._owners))
        for owner in owners:
            for table in map(vars(owner).get, _TABLES):
                if isinstance(table, dict) and table:
                    self._owners.append(owner)
                    self._tables.append(table)
        self._starts = self._read_starts()
        self._values = list(self._read_values())
        kinds = list(map(type, self._values))
        self.code = [*own_kinds, *compress(self._values, map({FunctionType, MethodType}.__contains__, kinds))]
        wanted = {list, deque, *(each for each in set(kinds) if issubclass(each, torch.Tensor))}
        places = list(compress(count(), map(wanted.__contains__, kinds)))
        self._lengths = {at: len(self._values[at]) for at in places if kinds[at] in (list, deque)}
        self.tensors = [(self._name(at), self._values[at]) for at in places if at not in self._lengths]

    def changed(self) -> list[tuple[str, Any]]:
        """Return the tensors and numbers that are new or replaced, and the lists of another length, by name."""
        found = []
        grown = [at for at, length in self._lengths.items() if len(self._values[at]) != length]
        if self._read_starts() == self._starts:
            replaced = compress(count(), map(operator.is_not, self._values, self._read_values()))
            indices = {self._table_of(at) for at in (*replaced, *grown)}
        else:
            indices = set(range(len(self._tables)))
        grown_ids = {id(self._values[at]) for at in grown}
        for index in indices:
            before = iter(self._values[self._starts[index] : self._starts[index + 1]])
            for key, value in list(self._tables[index].items()):
                if _differs(next(before, None), value) or id(value) in grown_ids:
                    found.append((f"{type(self._owners[index]).__name__}.{key}", value))
        return found

    def _read_starts(self) -> list[int]:
        return list(accumulate(map(len, self._tables), initial=0))

    def _read_values(self) -> Iterator[Any]:
        return chain.from_iterable(map(dict.values, self._tables))

    def _table_of(self, place: int) -> int:
        return bisect.bisect_right(self._starts, place) - 1

    def _name(self, place: int) -> str:
        index = self._table_of(place)
        return f"{type(self._owners[index]).__name__}.{list(self._tables[index])[place - self._starts[index]]}"


def _differs(old: Any, new: Any) -> bool:
    kind = type(new)
    if kind in (int, float):
        return old is not new and (type(old) is not kind or old != new)
    if kind in (list, deque):
        return type(old) is not kind or len(old) != len(new)
    return old is not new and issubclass(kind, torch.Tensor)
