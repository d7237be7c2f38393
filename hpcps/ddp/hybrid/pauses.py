"""A worker's side of ``coordinator/pauses.py``: what its script does between two steps decides whether groups merge.

A call that the script has also made after the previous step, from the same lines, is *routine*: a part of its loop,
such as gradient clipping or a moving average. It never pauses, or the groups would merge in every step.
``parameters()`` is routine if any earlier step has called it from there, as for a log of the weights' norm.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Any

import torch

from hpcps.ddp.micro.collectives import call_site
from hpcps.ddp.notices import Notices
from hpcps.protocol.batch_messages import Pause, PauseEnd
from hpcps.torch.intercept.read_patches import watch_reads
from hpcps.torch.intercept.wait_patches import watch_collectives
from hpcps.worker.context import WorkerContext

__all__ = ["Pauses"]

_LAST = 1 << 40
"""Behind all counts of calls."""
_NUM_FRAMES = 24
"""Number of stack frames that identify a call."""
_MERGE_WAIT_S = 60.0
_MERGE_WAIT_PERIODS = 2
"""A reader waits for the other workers this long, and so many periods in addition: a slower group may be that far
behind. After that they are taken to wait for the reader, in a call that is not patched.
"""
_POINT_TO_POINT = ("send", "recv")
_END = "its end"
_OWN = "a collective of hpcps"


@dataclass(eq=False, repr=False)
class Pauses:
    """The pauses of one worker.

    Args:
        worker: this worker.
        notices: what the user is told.
        merge: merges the groups, or returns False; collective over the workers.
        end_pushes: lets the other groups train on without this one.
        on_collective: gets the arguments of each of the script's collectives between two steps.

    Attributes:
        is_split: there are several groups. Until then the calls are only recorded.
        routine_collective: where the script last called a routine collective of all workers; empty for hpcps's own.
    """

    worker: WorkerContext
    notices: Notices
    _: KW_ONLY
    merge: Callable[[], bool]
    end_pushes: Callable[[], None]
    on_collective: Callable[[object], None]

    def __post_init__(self) -> None:
        self.is_split = False
        self.routine_collective: str | None = None
        self._is_paused = False
        self._num_calls = 0
        self._owner = os.getpid(), threading.get_ident()
        self._is_between_steps = False
        self._is_merged = True
        self._has_unmerged_read = False
        """The script has read the model between the last forward pass and its backward pass."""
        self._num_steps = 0
        self._num_passes = 0
        self._num_collectives = 0
        self._num_partial = 0
        """Collectives of some workers since the last one of all."""
        self._ended_s = time.monotonic()
        self._step_s = 0.0
        self._calls: set[int] = set()
        self._routine: set[int] = set()
        self._listings: set[int] = set()
        self._responses: list[PauseEnd] = []
        self.worker.client.control.register(PauseEnd, self._responses.append)
        self.worker.client.before_collective = self._on_own_collective
        watch_reads(self.on_read)
        watch_collectives(self._on_collective)

    def end_step(self) -> None:
        """Run when a gradient has been reduced."""
        now_s = time.monotonic()
        self._step_s = now_s - self._ended_s
        self._ended_s = now_s
        self._num_steps += 1
        self._num_passes = 0
        self._num_collectives = 0
        self._num_partial = 0
        self._has_unmerged_read = False
        self._routine = self._calls
        self._calls = set()
        self._is_merged = False
        self._is_between_steps = True

    def begin_pass(self, *, may_be_last: bool) -> None:
        """Run before a training forward pass. No merge may come between it and its backward pass."""
        if self._is_between_steps or (may_be_last and self._num_passes < _LAST):
            self._is_between_steps = False
            self._num_passes = _LAST if may_be_last else self._num_passes
            self._num_collectives = _LAST
            self._send()

    def end_pass(self) -> None:
        """Run when a backward pass has accumulated a gradient without a reduction."""
        if self._num_passes < _LAST:
            self._num_passes += 1
            self._num_collectives = 0
            self._num_partial = 0
            self._is_between_steps = True

    def note_change(self) -> None:
        """Run when the script's optimizer has stepped."""
        self._is_merged = False

    def on_read(self, method: str) -> None:
        """Run before the script reads the model through a method."""
        if not self._is_watching:
            self._has_unmerged_read |= method == "state_dict" and self.is_split and not self._is_merged
            return
        is_routine = self._is_routine(self._listings if method == "named_parameters" else None)
        if is_routine or self._is_merged or not self.is_split:
            return
        if not self._pause(wants_merge=True):
            self.notices.say(
                "the script reads its model while other workers train, as for a periodic checkpoint of the first rank,"
                " or after it has replaced the weights on some ranks:"
                " it gets the parameters of its own group, which lack the other groups' last"
                f" {self.worker.client.grouping.period} steps or so"
            )

    def close(self) -> None:
        """Let the other workers merge if they read the model after this one has ended, and stop watching."""
        if self._is_watching and self.is_split and not self._is_merged:
            self._pause(wants_merge=False, call=_END, site="its exit")
        elif self._has_unmerged_read:
            self.notices.warn(
                "the script has saved its group's parameters, not the merged model: its last forward pass had gradients"
                " and no backward pass; call model.eval() before that pass, or run it under torch.no_grad()",
                is_local=True,
            )
        self._enter(_END, "its exit")
        self.begin_pass(may_be_last=True)
        self.worker.client.before_collective = None
        watch_reads(None)
        watch_collectives(None)

    @property
    def _is_watching(self) -> bool:
        return self._is_between_steps and self._owner == (os.getpid(), threading.get_ident())

    def _on_collective(self, name: str, group: Any, arguments: object) -> None:
        if group.size() < self.worker.num_workers or name.startswith(_POINT_TO_POINT):
            if self._is_watching:
                self._send()
                self._num_partial += 1
        elif self._is_watching:
            if self._meet(_END if name == "shutdown" else name):
                self.routine_collective = call_site()
        elif not _is_in_backward():  # on a GPU, backward runs on a thread that is not watched
            self._enter(_END if name == "shutdown" else name)
        if self._is_watching and group.size() > 1:
            self.on_collective(arguments)

    def _on_own_collective(self) -> None:
        if self._is_watching:
            if self._meet(_OWN):
                self.routine_collective = self.routine_collective or ""
        elif _is_in_backward() or self._owner == (os.getpid(), threading.get_ident()):
            self._enter(_OWN)

    def _enter(self, call: str, site: str = "") -> None:
        """Report a collective of all workers, so that the coordinator notices if another worker will not call it."""
        if self.is_split and not self._is_paused:
            self._send(call=call, site=site)
            self._num_calls += 1

    def _meet(self, call: str) -> bool:
        """Run before a collective of all workers between two steps, and return whether it is routine."""
        is_routine = self._is_routine()
        site = "" if is_routine or call == _OWN else call_site()
        if self.is_split and not (is_routine or self._is_merged):
            self._pause(wants_merge=call == _END, call=call, site=site)
        self._num_partial = _LAST
        self._enter(call, site)
        self._num_collectives += 1
        self._num_partial = 0
        return is_routine

    def _is_routine(self, earlier: set[int] | None = None) -> bool:
        """Record the current call; ``earlier`` has the calls of all steps, if not only the previous step counts."""
        frame: Any = sys._getframe(1)
        stack: list[tuple[int, int]] = []
        while frame is not None and len(stack) < _NUM_FRAMES:
            stack.append((id(frame.f_code), frame.f_lineno))
            frame = frame.f_back
        call = hash(tuple(stack))
        is_routine = call in (self._routine if earlier is None else earlier)
        (self._calls if earlier is None else earlier).add(call)
        return is_routine

    def _pause(self, *, wants_merge: bool, call: str = "", site: str = "") -> bool:
        """Wait for the coordinator's decision, and return whether the groups have merged."""
        control = self.worker.client.control
        limit_s = _MERGE_WAIT_S + _MERGE_WAIT_PERIODS * self.worker.client.grouping.period * self._step_s
        self._send(waits=True, wants_merge=wants_merge, call=call, site=site)
        with self.worker.metrics.waiting(), self._unwatched():
            if wants_merge and not control.wait_at_most(limit_s, lambda: bool(self._responses)):
                self.notices.warn(
                    f"the script reads its model at {call_site()}, but for {limit_s:.0f} s the other workers have"
                    " neither trained nor ended, so it gets the parameters of its own group; call"
                    " torch.distributed.barrier() on all ranks after it",
                    is_local=True,
                )
                self._send(call=call)
            while (response := self._next_response()).is_overtaken:
                self.end_pushes()
            if response.steps:
                self._num_steps = response.steps[-1]
                self._num_passes = 0
                self.notices.warn(
                    f"the groups have left the training loop at different steps, from {response.steps[0]} to"
                    f" {response.steps[-1]}, because each has its own weights and gradients, and they merge only now;"
                    " all_reduce the condition to stop together",
                    key="steps",
                )
            self._is_merged = response.merges and self.merge()
        return self._is_merged

    def _next_response(self) -> PauseEnd:
        control = self.worker.client.control
        control.wait("the other workers to continue or to stop training", until=lambda: bool(self._responses))
        return self._responses.pop(0)

    @contextlib.contextmanager
    def _unwatched(self) -> Iterator[None]:
        self._is_between_steps = False
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False
            self._is_between_steps = True

    def _send(self, **fields: Any) -> None:
        if self.is_split:
            place = [self._num_passes, self._num_collectives, self._num_partial]
            self.worker.client.control.send_to_coordinator(
                Pause(rank=self.worker.rank, step=self._num_steps, place=place, num_calls=self._num_calls, **fields)
            )


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1
