"""Parameters, optimizer state and residuals between workers that step themselves and the servers.

Servers write checkpoints by shard, whoever steps, so a job resumes in any mode. What has a parameter's shape goes to
its shard; all else of an optimizer's state, and all of a parameter that was frozen at first, stays with what a worker
says of itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.client import RESIDUAL, VALUES, deposit, recall
from hpcps.core.plan import Shard
from hpcps.torch.chunk_reducer import ChunkReducer, Residuals
from hpcps.torch.flat import wire_dtype
from hpcps.torch.optimizer_state import join_optimizer_state, split_optimizer_state
from hpcps.torch.reducer import Reducer
from hpcps.torch.trained_model import TrainedModel
from hpcps.worker.client import Array
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["StateTransfer"]

_REPLY = f"{RESIDUAL}reply"


class StateTransfer:
    """Of one worker. Tensors are numbered as the servers' route has them.

    Args:
        loop: of this worker.
        models: all that it trains.
        reducer: holds its residuals.
    """

    def __init__(self, loop: TrainingLoop, models: Sequence[TrainedModel], reducer: Reducer) -> None:
        self._loop = loop
        self._client = loop.client
        self._models = models
        self._reducer = reducer if isinstance(reducer, ChunkReducer) else None
        self._params = dict(enumerate(param for model in models for param in model.params))
        self._own = f"{RESIDUAL}{loop.worker_index}"

    def save(self, source: int | None) -> dict[str, Any]:
        """Deposit this worker's shards and residuals; returns the rest. Not collective.

        Args:
            source: index of the one worker that deposits all shards; None: each does its own.
        """
        residuals = self._reducer.residuals() if self._reducer is not None else Residuals({}, {})
        named = {self._own: residuals.push, _REPLY: residuals.reply}
        rests = self._deposit(named, source)
        late = self._late()
        return {
            "optimizers": rests if self._loop.worker_index == 0 else None,
            "num_workers": self._loop.num_workers,
            "late_residuals": {
                name: {late[index]: each for index, each in parts.items() if index in late}
                for name, parts in named.items()
            },
        }

    def resume(self, found: Mapping[str, Any]) -> None:
        """The first worker takes values and state, and each its residuals.

        With another number of workers, or after a job that stepped on its servers, the first takes their sum.
        """
        is_first, said = self._loop.worker_index == 0, found.get("on_workers", {})
        total = self._fetch(said.get("optimizers"), wants=VALUES) if is_first else {}
        if self._reducer is None:
            return
        if said.get("num_workers") != self._loop.num_workers:
            self._reducer.restore_residuals(Residuals(total, {}))
            return
        late = {name: index for index, name in self._late().items()}
        parts = []
        for name in (self._own, _REPLY):
            wanted = self._lossy_shards() if is_first or name != _REPLY else []
            own = self._by_tensor({shard.key: recall(self._client, shard, name).get(name) for shard in wanted})
            parts.append(
                own | {late[key]: each for key, each in said["late_residuals"].get(name, {}).items() if key in late}
            )
        self._reducer.restore_residuals(Residuals(*parts))

    def hand_over(self) -> None:
        """Deposit all for the servers' optimizer, and keep no state. Residuals are owed to the next pushes."""
        self._deposit({}, None)
        for model in self._models:
            model.optimizer.state.clear()
        if self._reducer is None:
            return
        residuals, compression = self._reducer.residuals(), self._client.compression
        compression.share_frac = 1.0
        for shard in self._lossy_shards():
            total = _cut(shard, residuals.push) + _cut(shard, residuals.reply)
            self._client.control.wait(
                "the other workers' residuals", handles=(self._client.allreduce(total, everyone=True),)
            )
            if self._client.owns(shard.key):
                compression.owe(shard, total)
        self._reducer.drop_residuals()

    def take_over(self) -> None:
        """The reverse: the first worker takes the state, and each what its pushes owe."""
        if self._loop.worker_index == 0:
            self._fetch(None, wants="")
        if self._reducer is not None:
            compression = self._client.compression
            compression.share_frac = 1.0
            owed = {shard.key: compression.take_residual(shard) for shard in self._lossy_shards()}
            self._reducer.restore_residuals(Residuals(self._by_tensor(owed), {}))

    # --- inside ----------------------------------------------------------------------------------------

    def _lossy_shards(self) -> list[Shard]:
        return [shard for shard in self._client.route.shards if self._client.compression.may_owe(shard)]

    def _late(self) -> dict[int, tuple[int, int]]:
        """By the reducer's index of a parameter that the servers do not know: its model and its number there."""
        params = self._reducer.params if self._reducer is not None else []
        names = {
            id(param): (part, number)
            for part, model in enumerate(self._models)
            for number, param in enumerate(model.all_params)
        }
        return {index: names[id(params[index])] for index in range(len(self._params), len(params))}

    def _deposit(self, residuals: Mapping[str, Mapping[int, Array]], source: int | None) -> list[dict[str, Any]]:
        """Returns each optimizer's ``state_dict`` without its groups and without what has gone to the shards."""
        by_tensor: dict[int, Mapping[str, Any]] = {}
        rests = []
        for model in self._models:
            saved = model.optimizer.state_dict()
            state = {number: dict(each) if isinstance(each, dict) else each for number, each in saved["state"].items()}
            for number, param, spec in zip(model.numbers, model.params, model.specs, strict=True):
                own = state.get(number, {})
                # the servers' optimizer needs counts too; all else stays with the rest
                portable = (
                    {}
                    if model.refusal is not None
                    else {name: each for name, each in own.items() if _is_count(each, whole=bool(spec.shape))}
                )
                by_tensor[len(by_tensor)] = portable | {
                    name: own.pop(name) for name in list(own) if _is_moment(name, own[name], param)
                }
            rests.append({name: value for name, value in saved.items() if name != "param_groups"} | {"state": state})
        deposit(self._client, self._states(by_tensor, residuals, source))
        return rests

    def _states(
        self,
        by_tensor: Mapping[int, Mapping[str, Any]],
        residuals: Mapping[str, Mapping[int, Array]],
        source: int | None,
    ) -> Iterator[tuple[Shard, dict[str, Array]]]:
        for shard in self._client.route.shards:
            arrays = {
                name: _cut(shard, parts)
                for name, parts in residuals.items()
                if any(piece.tensor in parts for piece in shard.pieces)
            }
            if self._client.owns(shard.key) if source is None else source == self._loop.worker_index:
                parts = [_flat(self._params[each.tensor])[each.start : each.stop].cpu() for each in shard.pieces]
                values = parts[0] if len(parts) == 1 else torch.cat(parts)
                arrays[VALUES] = values.to(wire_dtype(values.dtype)).numpy()
                arrays |= split_optimizer_state(by_tensor, [shard], self._params)[shard.key]
            if arrays:
                yield shard, arrays

    def _fetch(self, rests: Sequence[Mapping[str, Any]] | None, *, wants: str) -> dict[int, Array]:
        """Load the state of all shards, and their values if wanted; returns the sum of all residuals by tensor."""
        shards, memories, owed = self._client.route.shards, {}, {}
        for shard in shards:
            memories[shard.key] = arrays = recall(self._client, shard, wants)
            owed[shard.key] = arrays.pop("owed", None)
            if VALUES in arrays:
                self._install(shard, arrays.pop(VALUES))
        moments, first = join_optimizer_state(memories, shards, self._params), 0
        for part, model in enumerate(self._models):
            rest = dict(rests[part]) if rests else {}
            state = rest.pop("state", {})
            for tensor, number in enumerate(model.numbers, first):
                if tensor in moments:
                    state[number] = moments[tensor] | state.get(number, {})
            model.load_state(state, rest)
            first += len(model.params)
        return self._by_tensor(owed)

    def _install(self, shard: Shard, values: Array) -> None:
        for piece in shard.pieces:
            param = self._params[piece.tensor].data
            whole = param if param.is_contiguous() else param.contiguous()
            _flat(whole)[piece.start : piece.stop] = torch.from_numpy(values[piece.offset : piece.offset + piece.numel])
            if whole is not param:
                param.copy_(whole)

    def _by_tensor(self, by_shard: Mapping[int, Array | None]) -> dict[int, Array]:
        found: dict[int, Array] = {}
        for key, values in by_shard.items():
            for piece in self._client.route.shards[key].pieces if values is not None else ():
                assert values is not None
                if piece.tensor not in found:
                    param = self._params[piece.tensor]
                    found[piece.tensor] = np.zeros(param.numel() * (1 + param.is_complex()), values.dtype)
                found[piece.tensor][piece.start : piece.stop] = values[piece.offset : piece.offset + piece.numel]
        return found


def _cut(shard: Shard, by_tensor: Mapping[int, Array]) -> Array:
    """A shard's range of flat arrays; zeros for a tensor that has none."""
    found = np.zeros(shard.numel, shard.dtype)
    for piece in shard.pieces:
        if piece.tensor in by_tensor:
            found[piece.offset : piece.offset + piece.numel] = by_tensor[piece.tensor][piece.start : piece.stop]
    return found


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    tensor = tensor.detach()
    return (torch.view_as_real(tensor) if tensor.is_complex() else tensor).reshape(-1)


def _is_moment(name: object, value: object, param: torch.Tensor) -> bool:
    """True for optimizer state that has a number for each element of its parameter."""
    is_like = isinstance(value, torch.Tensor) and (value.shape, value.dtype) == (param.shape, param.dtype)
    is_named = isinstance(name, str) and name.isidentifier()
    return is_like and is_named and param.dim() > 0 and param.numel() > 0 and not value.is_sparse  # type: ignore[attr-defined]


def _is_count(value: object, *, whole: bool) -> bool:
    """True for other state that a shard can hold: one number, or any tensor of a parameter that is not cut."""
    if isinstance(value, torch.Tensor):
        return not value.is_sparse and (whole or value.dim() == 0)
    return isinstance(value, int | float)
