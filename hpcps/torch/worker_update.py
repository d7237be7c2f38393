"""The optimizer on the workers: every member has the group's gradient, and the script's own optimizer steps with it.

Parameters keep their storage and do not travel. They are copied only to repair replicas (``replicas.py``), and for a
worker whose script skipped a batch: it makes no step, and takes the result of another one's.
"""

from __future__ import annotations

import contextlib
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeGuard

import numpy as np
import torch

from hpcps.checkpoint.serialization import pack_tree, unpack_tree
from hpcps.checkpoint.state_transfer import StateTransfer
from hpcps.torch.chunk_reducer import ChunkReducer
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.reducer import LocalReducer, Reducer
from hpcps.torch.replicas import Replicas
from hpcps.torch.trained_model import State, TrainedModel
from hpcps.worker.exchange import GroupExchange
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["WorkerUpdate"]


class WorkerUpdate:
    """See `Update`.

    Args:
        loop: of this worker.
        models: all that it trains.
        codecs: the compression rule of each of their parameters.
        exchange: of the group; None: there is one worker.
    """

    def __init__(
        self, loop: TrainingLoop, models: Sequence[TrainedModel], codecs: Sequence[str], exchange: GroupExchange | None
    ) -> None:
        self._loop = loop
        self._client = client = loop.client
        self._models = models
        params = [param for model in models for param in model.params]
        self.reducer: Reducer = (
            LocalReducer(params, client) if exchange is None else ChunkReducer(params, codecs, client, exchange)
        )
        self._is_alone = exchange is None
        self._replicas = Replicas(client, models, self.reducer.params)
        self._transfer = StateTransfer(loop, models, self.reducer)
        self._source: int | None = None
        """Index of a worker whose script made the last step, if another one's did not."""

    def begin(self) -> None:
        """Give all workers the first worker's parameters and optimizer state. Collective over the workers."""
        if not self._is_alone:
            self._replicas.copy_from()

    def facts(self) -> list[float]:
        if self._is_alone:
            return []
        return [zlib.crc32(repr(self._options()).encode()), self._replicas.was_edited()]

    def apply(self, gradients: GroupGradients, part: int, *, num_steps: int, run: Callable[[], object] | None) -> float:
        summed, metrics = gradients.state.last, self._loop.metrics
        self._client.commit_step(gradients.state.num_summed)
        if self._is_alone:
            if summed.total_weight > 0 and run is not None:
                self._step(run)
            return 0.0
        began_s, replicas = time.monotonic(), self._replicas
        self.reducer.decisions.end(commits=True)
        if summed.total_weight <= 0:
            return time.monotonic() - began_s
        steps, digests, edits = summed.rows[:, :3].T
        source = list(summed.computed).index(True)
        replicas.before_step(source=source, was_edited=bool(edits.any()), was_partial=self._source is not None)
        with self._options_of(int(steps.argmax())) if np.ptp(digests) else contextlib.nullcontext():
            waited_s, before = time.monotonic() - began_s, self._options() if summed.is_partial else []
            if run is not None and gradients.state.gradient.computed:
                metrics.resume()  # it is this worker's own work, and slower on a slower device
                self._step(run)
                self._own_gradients(self._models[part])
                metrics.pause()
            began_s, after = time.monotonic(), self._options() if summed.is_partial else []
        self._source = source if summed.is_partial else None
        if summed.is_partial:
            self._copy_changed_options(before, after, source)
            replicas.copy_from(source)
        elif replicas.have_diverged and replicas.differ():
            replicas.repair(source)
        replicas.note_step()
        return waited_s + time.monotonic() - began_s

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        return model.optimizer.state_dict()

    def load_state(self, model: TrainedModel, state: State) -> None:
        """The script's optimizer has loaded it; only the first worker's counts."""
        if not self._is_alone:
            self._loop.meet("loads the state of an optimizer")
            self._replicas.copy_from(params=False)

    def settle(self) -> None:
        """Nothing is under way between two steps."""

    def save(self) -> dict[str, Any]:
        return self._transfer.save(self._source)

    def resume(self, found: dict[str, Any]) -> None:
        self._transfer.resume(found)
        self.begin()

    def finish(self) -> None:
        if not self._is_alone and self._replicas.differ():
            self._replicas.copy_from(self._source or 0)

    def hand_over(self) -> None:
        """The servers go on from here; residuals become those of pushes. Collective over the workers."""
        if not self._is_alone:
            self._replicas.copy_from(self._source or 0)
        self._transfer.hand_over()

    def take_over(self) -> None:
        """The reverse; all workers have the servers' newest values. Collective over the workers."""
        self._transfer.take_over()
        self._replicas.copy_from(params=False)

    def _step(self, run: Callable[[], object]) -> None:
        began_s = time.monotonic()
        run()
        self._client.channel.timeline.add("apply", began_s, what="the optimizer step")

    def _own_gradients(self, model: TrainedModel) -> None:
        """An optimizer of another library may keep ``p.grad`` itself, whose memory the next backward writes."""
        for param, state in model.optimizer.state.items() if model.has_custom_optimizer else ():
            if isinstance(state, dict) and isinstance(param, torch.Tensor) and _is_dense(param.grad):
                memory = param.grad.untyped_storage().data_ptr()
                state.update(
                    {
                        name: each.clone()
                        for name, each in state.items()
                        if _is_dense(each) and each.untyped_storage().data_ptr() == memory
                    }
                )

    def _copy_changed_options(self, before: list[dict[str, Any]], after: list[dict[str, Any]], source: int) -> None:
        """Some optimizers count in their parameter groups: give all workers what one's step changed. Collective."""
        changed = [
            {name: value for name, value in new.items() if old.get(name) != value}
            for old, new in zip(before, after, strict=True)
        ]
        groups = [group for model in self._models for group in model.param_groups]
        for group, theirs in zip(
            groups, unpack_tree(self._client.broadcast_bytes(pack_tree(changed), source=source)), strict=True
        ):
            group.update({name: _like(group.get(name), value) for name, value in theirs.items()})

    def _options(self) -> list[dict[str, Any]]:
        """The plain numbers of all parameter groups, which a schedule may change."""
        return [
            {
                name: float(value) if isinstance(value, torch.Tensor) else value
                for name, value in group.items()
                if _is_option(value)
            }
            for model in self._models
            for group in model.param_groups
        ]

    @contextlib.contextmanager
    def _options_of(self, lead: int) -> Iterator[None]:
        """Step with another worker's options: a script that skipped a batch did not step its scheduler. Collective."""
        groups, own = [group for model in self._models for group in model.param_groups], self._options()
        theirs = unpack_tree(self._client.broadcast_bytes(pack_tree(own), source=lead))
        before = [
            {name: group[name] for name in other if name in mine and other[name] != mine[name]}
            for group, mine, other in zip(groups, own, theirs, strict=True)
        ]
        for group, replaced, other in zip(groups, before, theirs, strict=True):
            group.update({name: _like(value, other[name]) for name, value in replaced.items()})
        try:
            yield
        finally:
            for group, replaced, other in zip(groups, before, theirs, strict=True):
                # what the optimizer itself has changed meanwhile stays so
                group.update(
                    {name: value for name, value in replaced.items() if group[name] == _like(value, other[name])}
                )


def _is_dense(value: object) -> TypeGuard[torch.Tensor]:
    return isinstance(value, torch.Tensor) and not value.is_sparse


def _is_option(value: object) -> bool:
    if isinstance(value, tuple):
        return all(isinstance(each, int | float) for each in value)
    return isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.dim() == 0)


def _like(own: Any, number: Any) -> Any:
    return torch.full_like(own, number) if isinstance(own, torch.Tensor) else number
