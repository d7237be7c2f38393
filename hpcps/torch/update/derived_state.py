"""Merges what a script has computed from its group's parameters, and what is thus equal on all workers in one group.

    frozen parameters   if they were equal when the groups formed; an adapter may have been added to them since
    buffers             the same, if the members of each group agree on them, or they are copies of parameters
    copies of the model found by ``torch/model/model_copies.py``, if every worker has them

They get the groups' weighted mean, which is right for whatever is linear in the parameters. Whole numbers, such as
masks, get the first worker's values. A warning names what differs and cannot be merged, and all else
that each group has computed for itself (``group_state.py``).
"""

from __future__ import annotations

import itertools
import json
import os
import uuid
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.torch.model.model_copies import ModelCopies, ModelCopy, is_plain, sample
from hpcps.torch.model.write_watch import signature
from hpcps.torch.update.group_state import GroupState, state_holders
from hpcps.torch.update.replicas import broadcast_tensors
from hpcps.worker.client import WorkerClient

__all__ = ["DerivedState", "is_whole"]

_PROCESS = uuid.uuid4().hex
_WHAT = "the other groups to merge"
_MAX_NAMES = 8
_CHUNK_ELEMS = 1 << 22
_ROUNDING_FRAC = 1e-5
_DISTANCE_FACTOR = 1.5
"""Copies of one form are told apart by their distances from the model, if those differ by this factor."""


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
