"""Merges the groups of a native script before it evaluates, saves or copies its model between two steps.

Steps send nothing for that. A worker that pauses tells the next one, which reports when it has passed that place. If
some workers pause and others train on, one of the latter follows one of the former.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpcps.engine.intercept.read_patches import before_gradients, watch_reads
from hpcps.engine.intercept.sites import script_site
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.protocol.batch_messages import Pause
from hpcps.protocol.control_wire import encode_control
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger
from hpcps.worker.pauses import Pauses

__all__ = ["MergedReads"]

_METHODS = ("state_dict", "load_state_dict", "train", "forward", "__reduce_ex__")


class MergedReads(Pauses):
    """The pauses of one worker that trains some ``models``. It counts batches, because a group may skip a step."""

    _site = staticmethod(script_site)

    def __init__(
        self,
        worker: WorkerContext,
        models: Sequence[TrainedModel],
        *,
        merge: Callable[[], bool],
        end_pushes: Callable[[], None],
        merger: Callable[[], Merger | None],
    ) -> None:
        super().__init__(worker, merge=merge, end_pushes=end_pushes, merger=merger)
        self._models = models
        self._trained: set[torch.nn.Module] = set()
        self._classes = {type(model.module) for model in models}
        """Another module of such a class may be a moving average, which merges cover too."""
        self._is_counted = False
        """The current batch is among the steps."""
        self._is_fetched = False
        """The script has its batch and has not trained on it. A forward pass without gradients belongs to the step."""
        self._asked_step = -1
        self._passed: Pause | None = None
        worker.client.control.register(Pause, self._on_question)

    def watch(self, *, is_split: bool) -> None:
        """Run when groups have formed, which have equal parameters, and without ``is_split`` when the job ends."""
        self._is_merged = True
        if is_split != self.is_split:
            self.is_split = is_split
            ids = {id(param) for model in self._models for param in model.params}
            modules = (each for model in self._models for each in model.module.modules())
            self._trained = {each for each in modules if not ids.isdisjoint(map(id, each.parameters()))}
            watch_reads(self._on_method if is_split else None)

    def begin_batch(self) -> None:
        """Run before the script gets a batch. It may save or evaluate its model before it trains on that."""
        if self.is_split:
            self.end_pass()
            self._is_fetched = True
            before_gradients(self.begin_pass, self._trained)

    def begin_pass(self, *, may_be_last: bool = False) -> None:
        self._is_fetched = False
        before_gradients(None)
        super().begin_pass(may_be_last=may_be_last)

    def end_pass(self) -> None:
        before_gradients(self._give_back if self.is_split else None, self._trained)
        self._is_fetched = False  # if the script has left its loop, a reader at the top of it still gets a merge
        super().end_pass()

    def after_step(self) -> None:
        """Run when all optimizers have stepped."""
        if self._is_counted:
            self.end_pass()
            self._is_merged = False
        else:
            self.end_step()
        self._is_counted = self.worker.batch.assignment is not None

    def end_batch(self) -> None:
        """Run when the script asks for the next batch."""
        if not self._is_counted:
            self.end_step()
        self._is_counted = False

    def let_others_read(self) -> None:
        """Run before the group ends a batch that the script has left by ``break``, which would pass the readers."""
        if self._is_fetched:
            self.begin_pass()
        elif self._is_watching and self._may_merge:
            self._pause(wants_merge=False)

    def note_merged(self) -> None:
        """Run when the groups have merged for another reason."""
        self._is_merged = True

    def meet(self, call: str) -> None:
        """Run before a call that all workers make."""
        if self._is_watching:
            self._meet(call)
        else:
            self._enter(call)

    def _on_method(self, module: torch.nn.Module, method: str) -> None:
        if self._is_fetched and method == "forward":
            if module.training and module in self._trained:  # it may wait for the group, as SyncBatchNorm does
                self.begin_pass()
        elif method in _METHODS and self._is_watching and self._may_merge:
            # The forward pass of a wrapper calls that of the model.
            parts = [module] if method == "forward" else list(module.modules())
            is_trained = not self._trained.isdisjoint(parts)
            if method == "load_state_dict":  # later reads must find what the script has loaded, buffers included
                self._is_merged = is_trained
            elif is_trained or (method != "forward" and any(type(each) in self._classes for each in parts)):
                self.on_read()
                # A script may evaluate without no_grad. One that trains in eval mode gives back before its reduction.
                if not self._is_merged:
                    end_read = self.begin_pass if self._is_fetched else self._give_back
                    before_gradients(end_read, self._trained, in_eval_mode=False)

    def _on_question(self, question: Pause) -> None:
        self._asked_step = max(self._asked_step, question.step)
        if self._passed is not None and self._passed.step >= question.step:
            self.worker.client.control.send_to_coordinator(self._passed)

    def _send(self, **fields: Any) -> None:
        if not self.is_split:
            return
        client = self.worker.client
        message = self._message(**fields)
        if message.waits:
            if self._passed is not None:  # or timing would decide whether a reader at that place gets a merge
                client.control.send_to_coordinator(self._passed)
            following = client.roles.workers[(self.worker.worker_index + 1) % self.worker.num_workers]
            client.channel.send(following, encode_control(message))
        elif not fields:
            self._passed = message
        if fields or self._asked_step >= message.step:
            client.control.send_to_coordinator(message)
