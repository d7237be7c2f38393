"""Converts the parameters, optimizer state and residuals of workers to and from the shards of a checkpoint.

State that has a parameter's shape goes to its shard. The remainder of an optimizer's state, including all state of a
parameter that was frozen at first, is returned to the caller.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.core.layout import Shard
from hpcps.engine.model.shard_parameters import ShardParameters
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.engine.reduce.chunk_reducer import ChunkReducer
from hpcps.engine.reduce.reducer import Reducer
from hpcps.engine.state.optimizer_state import join_optimizer_state, split_optimizer_state
from hpcps.protocol.messages import VALUES
from hpcps.worker.client import Array
from hpcps.worker.context import WorkerContext
from hpcps.worker.server_state import download_shards

__all__ = ["StateTransfer", "shard_range"]


class StateTransfer:
    """The transfers of one worker. Tensors are numbered as in the servers' route."""

    def __init__(self, worker: WorkerContext, models: Sequence[TrainedModel], reducer: Reducer) -> None:
        self._reducer = reducer
        self._client = worker.client
        self._models = models
        self._params = dict(enumerate(param for model in models for param in model.params))
        self.values = ShardParameters(list(self._params.values()))

    @property
    def reducer(self) -> ChunkReducer | None:
        """The reducer if its residuals are those of the whole job; those of one of several groups are never saved."""
        is_whole = len(self._client.grouping.groups) == 1
        return self._reducer if is_whole and isinstance(self._reducer, ChunkReducer) else None

    def lossy_shards(self) -> list[Shard]:
        """Return the shards that may have an error-feedback residual."""
        return [shard for shard in self._client.route.shards if self._client.compression.may_have_residual(shard)]

    def split_state(self) -> tuple[list[dict[str, Any]], Callable[[Shard], dict[str, Array]]]:
        """Split the optimizer state by shard. Not collective.

        Returns: each optimizer's ``state_dict`` without its groups and without what goes to the shards; and a function
            that gives a shard's part by ``<piece>/<name>``, valid until the next step.
        """
        by_tensor: dict[int, Mapping[str, Any]] = {}
        remainders = []
        for model in self._models:
            saved = model.optimizer.state_dict()
            state = {number: dict(each) if isinstance(each, dict) else each for number, each in saved["state"].items()}
            for number, param, spec in zip(model.numbers, model.params, model.specs, strict=True):
                own = state.get(number, {})
                # The servers' optimizer needs the counters too.
                portable = (
                    {}
                    if model.refusal is not None
                    else {name: each for name, each in own.items() if _is_count(each, whole=bool(spec.shape))}
                )
                by_tensor[len(by_tensor)] = portable | {
                    name: own.pop(name) for name in list(own) if _is_moment(name, own[name], param)
                }
            extra = {name: value for name, value in saved.items() if name != "param_groups"}
            remainders.append(extra | {"state": state})
        return remainders, lambda shard: split_optimizer_state(by_tensor, [shard], self._params)[shard.key]

    def download(self, remainders: Sequence[Mapping[str, Any]] | None) -> dict[int, Array]:
        """Load all shards, and the remainders of `split_state`; return the summed residuals by tensor."""
        shards = self._client.route.shards
        states = {}
        residuals = {}
        for shard in shards:
            states[shard.key] = arrays = download_shards(self._client, [shard.key], VALUES)[shard.key]
            residuals[shard.key] = arrays.pop("owed", None)
            if VALUES in arrays:
                self.values.write(shard, arrays.pop(VALUES))
        moments = join_optimizer_state(states, shards, self._params)
        first = 0
        for optimizer_index, model in enumerate(self._models):
            remainder = dict(remainders[optimizer_index]) if remainders else {}
            state = remainder.pop("state", {})
            for tensor, number in enumerate(model.numbers, first):
                if tensor in moments:
                    state[number] = moments[tensor] | state.get(number, {})
            model.load_state(state, remainder)
            first += len(model.params)
        return self.by_tensor(residuals)

    def by_tensor(self, by_shard: Mapping[int, Array | None]) -> dict[int, Array]:
        """Rearrange arrays by shard key into flat arrays by tensor."""
        found: dict[int, Array] = {}
        for key, values in by_shard.items():
            if values is None:
                continue
            for piece in self._client.route.shards[key].pieces:
                if piece.tensor not in found:
                    param = self._params[piece.tensor]
                    found[piece.tensor] = np.zeros(param.numel() * (1 + param.is_complex()), values.dtype)
                found[piece.tensor][piece.start : piece.stop] = values[piece.offset : piece.offset + piece.numel]
        return found


def shard_range(shard: Shard, by_tensor: Mapping[int, Array]) -> Array:
    """Return a shard's range of flat arrays, with zeros for a tensor that has none."""
    found = np.zeros(shard.numel, shard.dtype)
    for piece in shard.pieces:
        if piece.tensor in by_tensor:
            found[piece.offset : piece.offset + piece.numel] = by_tensor[piece.tensor][piece.start : piece.stop]
    return found


def _is_moment(name: object, value: object, param: torch.Tensor) -> bool:
    """Return True for optimizer state that has one element per parameter element."""
    is_like = isinstance(value, torch.Tensor) and (value.shape, value.dtype) == (param.shape, param.dtype)
    is_named = isinstance(name, str) and name.isidentifier()
    return is_like and is_named and param.dim() > 0 and param.numel() > 0 and not value.is_sparse  # type: ignore[attr-defined]


def _is_count(value: object, *, whole: bool) -> bool:
    """Return True for other state that a shard can hold: a scalar, or any tensor of an unsplit parameter."""
    if isinstance(value, torch.Tensor):
        return not value.is_sparse and (whole or value.dim() == 0)
    return isinstance(value, int | float)
