"""Merges what a script has computed from its group's parameters, and what is thus equal on all workers in one group.

    frozen parameters   if they were equal when the groups formed; an adapter may have been added to them since
    buffers             the same, if the members of each group agree on them, or they are copies of parameters
    copies of the model found by ``torch/model/model_copies.py``, if every worker has them

They get the groups' weighted mean, which is right for whatever is linear in the parameters. Whole numbers, such as
masks, get the first worker's values. A warning names what differs and cannot be merged, and all else
that each group has computed for itself (`GroupState`).

`GroupState` compares all tensors of the workers' processes by a sample of the values:

    equal on all workers                        shared, or merged
    different within a group                    a rank's own, as under DDP
    equal within each group, but not in all     computed from the group's weights or gradients

Groups of one worker cannot tell the last two apart. There a tensor counts if it was equal when the groups formed.
Gradients, optimizer state and single numbers outside modules are left out: they differ in nearly every job.
"""

from __future__ import annotations

import gc
import itertools
import json
import os
import sys
import uuid
import weakref
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.core.instances import instances, subclasses
from hpcps.torch.model.model_copies import ModelCopies, ModelCopy, is_plain, sample
from hpcps.torch.model.write_watch import signature
from hpcps.torch.update.replicas import broadcast_tensors
from hpcps.worker.client import WorkerClient

__all__ = ["DerivedState", "GroupState", "is_whole", "state_holders"]

_PROCESS = uuid.uuid4().hex
_WHAT = "the other groups to merge"
_MAX_NAMES = 8
_CHUNK_ELEMS = 1 << 22
_ROUNDING_FRAC = 1e-5
_DISTANCE_FACTOR = 1.5
"""Copies of one form are told apart by their distances from the model, if those differ by this factor."""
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
            own = [(_sample_digest(each), each) for _, each in _script_tensors(state_holders(), ())]
            equal = set.intersection(*map(set, gather([digest for digest, _ in own])))
            self._once_equal = [weakref.ref(each) for digest, each in own if digest in equal]

    def find(self, groups: Sequence[Sequence[int]], objects: list[Any], *, known: Iterable[torch.Tensor]) -> list[str]:
        """Return the names of a group's own tensors among `state_holders`, apart from the ``known`` ones."""
        tensors = _script_tensors(objects, known)
        if all(len(group) == 1 for group in groups):
            once_equal = {id(each()) for each in self._once_equal}
            tensors = [(name, each) for name, each in tensors if id(each) in once_equal]
        held = [
            set(map(tuple, rows)) for rows in self._gather([(name, _sample_digest(each)) for name, each in tensors])
        ]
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


def _sample_digest(tensor: torch.Tensor) -> int:
    values = tensor.data
    while values.numel() > _NUM_SAMPLED and not values.is_contiguous():  # it may be a view of a whole dataset
        values = values.movedim(values.shape.index(max(values.shape)), 0)[::3]
    chosen = values.reshape(-1)[:: values.numel() // _NUM_SAMPLED | 1]
    return zlib.crc32(chosen.clone(memory_format=torch.contiguous_format).cpu().view(torch.uint8).numpy().tobytes())


class DerivedState:
    """One worker's part. Construction, when the groups form, and `merge` are collective over the workers.

    Args:
        client: this worker's client.
        params: the parameters that the servers merge.
        untrained: returns the model's other parameters and its buffers, by name.
        warn: logs a warning that all workers share.
        may_merge: selects among the untrained tensors.
    """

    def __init__(
        self,
        client: WorkerClient,
        params: Sequence[torch.Tensor],
        *,
        untrained: Callable[[], Mapping[str, torch.Tensor]],
        warn: Callable[[str], None],
        may_merge: Callable[[torch.Tensor], bool] = lambda _: True,
    ) -> None:
        self._client = client
        self._untrained = untrained
        self._warn = warn
        self._may_merge = may_merge
        self._warned: set[str] = set()
        self._copies = ModelCopies(params)
        own = {name: _digest([each]) for name, each in self._named().items()}
        processes, digests = zip(*self._gather([[_PROCESS, os.getpid()], own]), strict=True)
        self._has_own_process = len(set(map(tuple, processes))) == len(processes)
        self._local = {name for name in digests[0] if len({each.get(name) for each in digests}) > 1}
        """The tensors that have differed within one group."""
        self._group_state = GroupState(self._gather, self._groups) if self._has_own_process else None

    def merge(self, batch_frac: float, *, checks: bool = True, merged_later: Iterable[torch.Tensor] = ()) -> None:
        """Make the state equal on all workers.

        Args:
            batch_frac: this group's fraction of the global batch.
            checks: the parameters are equal, so name what still differs, once.
            merged_later: tensors not to name.
        """
        objects = state_holders() if self._has_own_process else []
        self._merge_tensors(objects, batch_frac)
        if not checks or self._group_state is None:
            return
        if names := self._group_state.find(self._groups, objects, known=merged_later):
            self._group_state = None
            more = f" (with {', '.join(names[1:_MAX_NAMES])})" if names[1:] else ""
            self._say_unmerged(names[0] + more, "each group has computed its own, and a mean of those may be wrong")

    def _merge_tensors(self, objects: list[Any], batch_frac: float) -> None:
        named = self._named()
        copies = self._copies.find(objects, self._untrained().values())
        copies.sort(key=lambda each: each.distance)
        own = [
            batch_frac / len(self._client.group.workers),
            {name: [f"{each.shape} {each.dtype}", _digest([each])] for name, each in named.items()},
            [
                {"kind": [each.form, each.name], "digest": _digest(each.tensors), "distance": each.distance}
                for each in copies
            ],
        ]
        weights, names, forms = zip(*self._gather(own), strict=True)
        tensors = self._choose_named(named, names) + self._choose_copies(copies, forms)
        if not tensors:
            return
        frac = weights[self._index] / sum(weights) if sum(weights) else 1 / len(weights)
        with torch.inference_mode():  # a copy may have been made in that mode
            are_whole = self._client.gather([is_whole(each) for each in tensors], _WHAT).min(axis=0) > 0
            broadcast_tensors(self._client, list(itertools.compress(tensors, are_whole)))
            for tensor in itertools.compress(tensors, ~are_whole):
                self._average(tensor.data, frac)

    @property
    def _groups(self) -> list[list[int]]:
        workers = self._client.roles.workers
        return [[workers.index(rank) for rank in group.workers] for group in self._client.grouping.groups]

    @property
    def _index(self) -> int:
        return self._client.roles.workers.index(self._client.rank)

    def _named(self) -> dict[str, torch.Tensor]:
        """One with a gradient is trained by each rank for itself."""
        leaves = {name: each for name, each in self._untrained().items() if is_plain(each) and each.is_leaf}
        return {name: each for name, each in leaves.items() if each.grad is None and self._may_merge(each)}

    def _choose_named(self, named: Mapping[str, torch.Tensor], found: Sequence[Any]) -> list[torch.Tensor]:
        workers = self._client.roles.workers
        groups = self._groups
        chosen = []
        for name in found[0]:
            forms, digests = zip(*(each.get(name, ("", 0)) for each in found), strict=True)
            if name in self._local or len(set(forms)) > 1 or len(set(digests)) == 1:
                continue
            tensor = named[name]
            is_weight = isinstance(tensor, torch.nn.Parameter) or self._copies.resembles(tensor)
            sampled = list(np.nan_to_num(sample(tensor), posinf=0, neginf=0))
            every = self._client.gather_named(_WHAT, is_weight=is_weight, values=sampled)
            values = every["values"]
            if any(np.ptp(values[each], axis=0).max() > _ROUNDING_FRAC * np.abs(values).max() for each in groups):
                self._local.add(name)
            elif every["is_weight"].all() or len(groups) < len(workers):
                chosen.append(tensor)
            else:
                self._say_unmerged(f"the buffer {name}", "groups of one worker do not show whether it should be equal")
        return chosen

    def _choose_copies(self, copies: list[ModelCopy], found: Sequence[Any]) -> list[torch.Tensor]:
        equal = set.intersection(*({row["digest"] for row in rows} for rows in found))
        chosen = []
        for form, name in sorted({tuple(row["kind"]) for row in found[0]}):
            places = [
                [at for at, row in enumerate(rows) if row["kind"] == [form, name] and row["digest"] not in equal]
                for rows in found
            ]
            if not all(places):
                continue
            pairs = (
                (rows[near]["distance"], rows[far]["distance"])
                for rows, own in zip(found, places, strict=True)
                for near, far in itertools.pairwise(own)
            )
            if form and len(set(map(len, places))) == 1 and all(_DISTANCE_FACTOR * near < far for near, far in pairs):
                chosen += [tensor for at in places[self._index] for tensor in copies[at].tensors]
            else:
                self._say_unmerged(name, "it is computed from the weights, and cannot be matched across ranks")
        return chosen

    def _say_unmerged(self, name: str, reason: str) -> None:
        if reason not in self._warned:
            self._warned.add(reason)
            self._warn(
                f"{name} differs between the groups after their merge, as others like it may: {reason}; if all ranks"
                " need the same values, broadcast them or pass --sync-mode sync"
            )

    def _average(self, tensor: torch.Tensor, frac: float) -> None:
        """The sum is in float64, so that elements that are equal everywhere stay so."""
        whole = tensor.contiguous()
        for part in torch.split((torch.view_as_real(whole) if whole.is_complex() else whole).view(-1), _CHUNK_ELEMS):
            total = part.cpu().double() * frac
            self._client.control.wait(_WHAT, handles=[self._client.allreduce(total.numpy(), everyone=True)])
            part.copy_(total.to(part.dtype))
        if whole is not tensor:
            tensor.copy_(whole)

    def _gather(self, value: object) -> list[Any]:
        return [json.loads(each) for each in self._client.gather_bytes(json.dumps(value).encode(), _WHAT)]


def is_whole(tensor: torch.Tensor) -> bool:
    """Return whether all elements are whole numbers."""
    return not (tensor.is_complex() or (tensor.is_floating_point() and tensor.data.float().frac().any()))


def _digest(tensors: Sequence[torch.Tensor]) -> int:
    # The last number of a signature depends on the kind of device.
    return hash(tuple(zlib.crc32(signature(each)[:-1].cpu().numpy().tobytes()) for each in tensors))
