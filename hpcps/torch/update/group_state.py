"""Finds the tensors that sync mode would keep equal on all workers, and that differ between groups after a merge.

It does not matter what they hold. Workers compare all tensors of their processes by a sample of the values:

    equal on all workers                        shared, or merged
    different within a group                    a rank's own, as under DDP
    equal within each group, but not in all     computed from the group's weights or gradients

Groups of one worker cannot tell the last two apart. There a tensor counts if it was equal when the groups formed.
Gradients, optimizer state and single numbers outside modules are left out: they differ in nearly every job.
"""

from __future__ import annotations

import gc
import sys
import weakref
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from hpcps.core.instances import instances, subclasses
from hpcps.torch.model.model_copies import is_plain

__all__ = ["GroupState", "state_holders"]

_NUM_SAMPLED = 4096
_MAX_ALIKE = 1024
"""More tensors of one name are data."""
_TENSORS = (torch.Tensor, torch.nn.Parameter)
_CONTAINERS = (dict, defaultdict, list, tuple, deque)


class GroupState:
    """One worker's part. Construction, when the groups form, and `find` are collective over the workers.

    Args:
        gather: returns each worker's value, through JSON.
        groups: the workers' indices.
    """

    def __init__(self, gather: Callable[[object], list[Any]], groups: Sequence[Sequence[int]]) -> None:
        self._gather = gather
        self._once_equal: list[weakref.ref[torch.Tensor]] = []
        if all(len(group) == 1 for group in groups):
            own = [(_digest(each), each) for _, each in _script_tensors(state_holders(), ())]
            equal = set.intersection(*map(set, gather([digest for digest, _ in own])))
            self._once_equal = [weakref.ref(each) for digest, each in own if digest in equal]

    def find(self, groups: Sequence[Sequence[int]], objects: list[Any], *, known: Iterable[torch.Tensor]) -> list[str]:
        """Return the names of a group's own tensors among `state_holders`, apart from the ``known`` ones."""
        tensors = _script_tensors(objects, known)
        if all(len(group) == 1 for group in groups):
            once_equal = {id(each()) for each in self._once_equal}
            tensors = [(name, each) for name, each in tensors if id(each) in once_equal]
        held = [set(map(tuple, rows)) for rows in self._gather([(name, _digest(each)) for name, each in tensors])]
        by_group = [set.intersection(*(held[index] for index in group)) for group in groups]
        equal = set.intersection(*by_group)
        return sorted(set.intersection(*({name for name, _ in rows - equal} for rows in by_group)))


def state_holders() -> list[Any]:
    """Return the tensors, modules and optimizers of this process, and the objects of hpcps."""
    return instances([*_TENSORS, *_own_classes(), *subclasses([torch.nn.Module, torch.optim.Optimizer])])


def _script_tensors(objects: list[Any], known: Iterable[torch.Tensor]) -> list[tuple[str, torch.Tensor]]:
    """Return the tensors to compare, with names that are the same on all workers."""
    own_classes = _own_classes()
    tensors = [each for each in objects if is_plain(each) and each.is_leaf]
    holders = [each for each in objects if type(each) in own_classes]
    holders += [vars(each).get("state") for each in objects if issubclass(type(each), torch.optim.Optimizer)]
    others = [*known, *_held_by(holders), *(each.grad for each in tensors)]
    taken = {
        each.untyped_storage().data_ptr() for each in {id(each): each for each in others}.values() if is_plain(each)
    }
    names = {
        id(value): f"{type(module).__name__}.{key}"
        for module in objects
        if issubclass(type(module), torch.nn.Module)
        for table in (vars(module), vars(module).get("_parameters", {}), vars(module).get("_buffers", {}))
        for key, value in table.items()
        if type(value) in _TENSORS
    }
    by_name = defaultdict(list)
    for each in tensors:
        if (each.numel() > 1 or id(each) in names) and each.untyped_storage().data_ptr() not in taken:
            by_name[names.get(id(each)) or f"a tensor of shape {list(each.shape)}"].append(each)
    return [(name, each) for name, alike in by_name.items() if len(alike) <= _MAX_ALIKE for each in alike]


def _own_classes() -> set[type]:
    """Those of hpcps, whose objects hold the buffers of a group's sums."""
    modules = [(name, module) for name, module in sys.modules.copy().items() if name.startswith("hpcps.") and module]
    return {
        each
        for name, module in modules
        for each in list(vars(module).values())
        if issubclass(type(each), type) and each.__module__ == name
    }


def _held_by(holders: list[Any]) -> Iterator[torch.Tensor]:
    """Yield the tensors that some objects refer to, directly or through containers."""
    seen: set[int] = set()
    while holders:
        found = gc.get_referents(*holders)
        yield from (each for each in found if type(each) in _TENSORS)
        holders = [each for each in found if type(each) in _CONTAINERS and gc.is_tracked(each) and id(each) not in seen]
        seen.update(map(id, holders))


def _digest(tensor: torch.Tensor) -> int:
    values = tensor.data
    while values.numel() > _NUM_SAMPLED and not values.is_contiguous():  # it may be a view of a whole dataset
        values = values.movedim(values.shape.index(max(values.shape)), 0)[::3]
    chosen = values.reshape(-1)[:: values.numel() // _NUM_SAMPLED | 1]
    return zlib.crc32(chosen.clone(memory_format=torch.contiguous_format).cpu().view(torch.uint8).numpy().tobytes())
