"""Merges what a script has computed from its group's parameters, and what is thus equal on all workers in one group.

    frozen parameters   if they were equal when the groups formed; an adapter may have been added to them since
    buffers             the same, if the members of each group agree on them, or they are copies of parameters
    copies of the model those of ``engine/model/model_copies.py``, with their buffers, if every worker has changed them
    registered state    the same, also if it is no copy, but the members of each group agree on it

They get the groups' weighted mean, which is right for whatever is linear in the parameters. Whole numbers, such as
masks, get the first worker's values. All else stays with the worker that has computed it.
"""

from __future__ import annotations

import itertools
import json
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.engine.model.broadcast import broadcast_tensors
from hpcps.engine.model.model_copies import ModelCopies, is_plain, sample
from hpcps.engine.model.write_watch import signature
from hpcps.engine.state.stateful import plain_states, write_state
from hpcps.worker.context import WorkerContext

__all__ = ["DerivedState", "is_whole"]

_WHAT = "the other groups to merge"
_CHUNK_ELEMS = 1 << 22
_ROUNDING_FRAC = 1e-5


class DerivedState:
    """One worker's part. Construction, when the groups form, and `merge` are collective over the workers.

    Args:
        worker: this worker.
        params: the parameters that the servers merge.
        untrained: returns the model's other parameters and its buffers, by name.
        may_merge: selects among the untrained tensors.
    """

    def __init__(
        self,
        worker: WorkerContext,
        params: Sequence[torch.Tensor],
        *,
        untrained: Callable[[], Mapping[str, torch.Tensor]],
        may_merge: Callable[[torch.Tensor], bool] = lambda _: True,
    ) -> None:
        self._worker = worker
        self._client = worker.client
        self._untrained = untrained
        self._may_merge = may_merge
        self._copies = ModelCopies(params, lambda: worker.metrics.num_steps)
        digests = self._gather({name: _digest([each]) for name, each in self._named().items()})
        self._local = {name for name in digests[0] if len({each.get(name) for each in digests}) > 1}
        """The tensors that have differed within one group."""
        self._merged = {name: _digest(each) for name, each in self._find(plain_states(worker.registered)).items()}
        """The digests of the copies after the last merge. Best weights that one worker keeps are not averaged."""

    def merge(self, batch_frac: float) -> None:
        """Make the state equal on all workers; ``batch_frac`` is this group's fraction of the global batch."""
        registered = self._worker.registered
        states = plain_states(registered)
        named = self._named()
        copies = self._find(states)
        own = [
            batch_frac / len(self._client.group.workers),
            {name: [f"{each.shape} {each.dtype}", _digest([each])] for name, each in named.items()},
            {name: self._describe(name, each) for name, each in copies.items()},
        ]
        weights, names, found = zip(*self._gather(own), strict=True)
        chosen = [name for name in found[0] if self._is_derived([each.get(name) for each in found])]
        if self._worker.config.data.buffers == "mean":  # a copy's BatchNorm statistics must fit its merged weights
            owned = (name.removesuffix(".parameters") + ".buffers" for name in chosen if name.endswith(".parameters"))
            chosen += [name for name in owned if name not in chosen and _are_alike([each.get(name) for each in found])]
        self._merge_tensors(self._choose_named(named, names) + [each for at in chosen for each in copies[at]], weights)
        for name, state in states.items():  # a state_dict may hold copies
            if state is not registered[name] and any(each.startswith(f"[{name!r}]") for each in chosen):
                write_state(registered[name], state)
        self._merged = {name: _digest(each) for name, each in copies.items()}

    def _find(self, states: Mapping[str, Any]) -> dict[str, list[torch.Tensor]]:
        return self._copies.find({**self._worker.registered, **states}, self._untrained().values())

    def _describe(self, name: str, tensors: list[torch.Tensor]) -> list[Any] | None:
        """Return the form, the digest and whether they are a copy; None if they have not changed."""
        if (digest := _digest(tensors)) == self._merged.get(name):
            return None
        form = zlib.crc32(repr([(each.shape, each.dtype) for each in tensors]).encode())
        return [form, digest, self._copies.resemble(tensors)]

    def _is_derived(self, found: Sequence[list[Any] | None]) -> bool:
        if not _are_alike(found):
            return False
        _, digests, are_copies = zip(*filter(None, found), strict=True)
        agree = all(len({digests[index] for index in group}) == 1 for group in self._groups)
        is_shared = all(are_copies) or (agree and len(self._groups) < len(found))
        return len(set(digests)) > 1 and is_shared

    def _merge_tensors(self, tensors: list[torch.Tensor], weights: Sequence[float]) -> None:
        if not tensors:
            return
        frac = weights[self._worker.worker_index] / sum(weights) if sum(weights) else 1 / len(weights)
        with torch.inference_mode():  # a copy may have been made in that mode
            are_whole = self._client.gather([is_whole(each) for each in tensors], _WHAT).min(axis=0) > 0
            broadcast_tensors(self._client, list(itertools.compress(tensors, are_whole)))
            for tensor in itertools.compress(tensors, ~are_whole):
                self._average(tensor.data, frac)

    @property
    def _groups(self) -> list[list[int]]:
        workers = self._client.roles.workers
        return [[workers.index(rank) for rank in group.workers] for group in self._client.grouping.groups]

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
            is_weight = isinstance(tensor, torch.nn.Parameter) or self._copies.resemble([tensor])
            sampled = list(np.nan_to_num(sample(tensor), posinf=0, neginf=0))
            every = self._client.gather_named(_WHAT, is_weight=is_weight, values=sampled)
            values = every["values"]
            if any(np.ptp(values[each], axis=0).max() > _ROUNDING_FRAC * np.abs(values).max() for each in groups):
                self._local.add(name)
            elif every["is_weight"].all() or len(groups) < len(workers):
                chosen.append(tensor)
            else:
                self._worker.notices.warn(
                    f"the buffer {name} differs between the groups after their merge, as others like it may: groups of"
                    " one worker do not show whether it should be equal; if all ranks need the same values, broadcast"
                    " them or pass --sync-mode sync",
                    key="unequal buffer",
                )
        return chosen

    def _average(self, tensor: torch.Tensor, frac: float) -> None:
        """The sum is in float64, so that elements that are equal everywhere stay so."""
        whole = tensor.contiguous()
        for part in torch.split((torch.view_as_real(whole) if whole.is_complex() else whole).view(-1), _CHUNK_ELEMS):
            total = part.cpu().double() * frac
            self._client.sum_(total.numpy(), _WHAT, everyone=True)
            part.copy_(total.to(part.dtype))
        if whole is not tensor:
            tensor.copy_(whole)

    def _gather(self, value: object) -> list[Any]:
        return [json.loads(each) for each in self._client.gather_bytes(json.dumps(value).encode(), _WHAT)]


def is_whole(tensor: torch.Tensor) -> bool:
    """Return whether all elements are whole numbers."""
    return not (tensor.is_complex() or (tensor.is_floating_point() and tensor.data.float().frac().any()))


def _are_alike(found: Sequence[list[Any] | None]) -> bool:
    """Whether all workers have changed tensors of one form, given what they describe."""
    return all(found) and len({each[0] for each in found if each}) == 1


def _digest(tensors: Sequence[torch.Tensor]) -> int:
    return hash(tuple(zlib.crc32(signature(each).cpu().numpy().tobytes()) for each in tensors))
