"""The optimizer on the workers: every member has the group's gradient, and the script's own optimizer steps with it.

Parameters keep their storage and do not travel. They are copied only to repair replicas (``replicas.py``), and for a
worker whose script skipped a batch: it makes no step, and takes the result of another one's.
"""

from __future__ import annotations

import contextlib
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.torch.chunk_reducer import ChunkReducer
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.reducer import LocalReducer, Reducer
from hpcps.torch.replicas import Replicas
from hpcps.torch.state_transfer import StateTransfer
from hpcps.torch.trained import State, TrainedModel
from hpcps.torch.trees import pack_tree, unpack_tree
from hpcps.worker.course import Course
from hpcps.worker.exchange import GroupExchange

__all__ = ["WorkerUpdate"]


class WorkerUpdate:
    """See `Update`.

    Args:
        course: of this worker.
        models: all that it trains.
        codecs: the compression rule of each of their parameters.
        exchange: of the group; None: there is one worker.
    """

    def __init__(
        self, course: Course, models: Sequence[TrainedModel], codecs: Sequence[str], exchange: GroupExchange | None
    ) -> None:
        self._course = course
        self._client = client = course.client
        self._models = models
        params = [param for model in models for param in model.params]
        self.reducer: Reducer = (
            LocalReducer(params, client) if exchange is None else ChunkReducer(params, codecs, client, exchange)
        )
        self._is_alone = exchange is None
        self._replicas = Replicas(client, models, lambda: self.reducer.params)
        self._transfer = StateTransfer(course, models, self.reducer)
        self._was_partial = False

    def begin(self) -> None:
        """Give all workers the first worker's parameters and optimizer state. Collective over the workers."""
        if not self._is_alone:
            self._replicas.copy_from()

    def facts(self) -> list[float]:
        if self._is_alone:
            return []
        return [zlib.crc32(repr(self._options()).encode()), self._replicas.was_edited()]

    def apply(self, gradients: GroupGradients, part: int, *, num_steps: int, run: Callable[[], object] | None) -> float:
        summed, ledger = gradients.state.last, self._course.ledger
        self._client.commit_step(gradients.state.num_summed)
        if self._is_alone:
            if summed.total_weight > 0 and run is not None:
                run()
            return 0.0
        began_s, replicas = time.monotonic(), self._replicas
        self.reducer.decisions.end(commits=True)
        if summed.total_weight <= 0:
            return time.monotonic() - began_s
        steps, digests, edits = summed.rows[:, :3].T
        source = list(summed.computed).index(True)
        replicas.before_step(source=source, was_edited=bool(edits.any()), was_partial=self._was_partial)
        with self._options_of(int(steps.argmax())) if np.ptp(digests) else contextlib.nullcontext():
            waited_s = time.monotonic() - began_s
            if run is not None and gradients.state.gradient.computed:
                ledger.resume()  # it is this worker's own work, and slower on a slower device
                run()
                ledger.pause()
        began_s, self._was_partial = time.monotonic(), summed.is_partial
        if summed.is_partial or (replicas.have_diverged and replicas.differ()):
            replicas.copy_from(source)
        replicas.note_step()
        return waited_s + time.monotonic() - began_s

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        return model.optimizer.state_dict()

    def load_state(self, model: TrainedModel, state: State) -> None:
        """The script's optimizer has loaded it; only the first worker's counts."""
        if not self._is_alone:
            self._course.meet("loads the state of an optimizer")
            self._replicas.copy_from(params=False)

    def settle(self) -> None:
        """Nothing is under way between two steps."""

    def save(self) -> dict[str, Any]:
        return self._transfer.save()

    def resume(self, found: dict[str, Any]) -> None:
        self._transfer.resume(found)
        self.begin()

    def finish(self) -> None:
        if not self._is_alone and self._replicas.differ():
            self._replicas.copy_from()

    def hand_over(self) -> None:
        """The servers go on from here; residuals become those of pushes. Collective over the workers."""
        self.begin()
        self._transfer.hand_over()
        self.reducer.close()

    def take_over(self) -> None:
        """The reverse; all workers have the servers' newest values. Collective over the workers."""
        self._transfer.take_over()
        self._replicas.copy_from(params=False)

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


def _is_option(value: object) -> bool:
    if isinstance(value, tuple):
        return all(isinstance(each, int | float) for each in value)
    return isinstance(value, int | float) or (isinstance(value, torch.Tensor) and value.dim() == 0)


def _like(own: Any, number: Any) -> Any:
    return torch.full_like(own, number) if isinstance(own, torch.Tensor) else number
