"""A worker's side of ``coordinator/pauses.py``: what its script does between two steps decides whether groups merge.

A worker pauses before the script reads the trained model, and before each collective of all workers, because another
may be waiting to read. Each front end subclasses `Pauses`, and tells it where the script is.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from hpcps.protocol.batch_messages import Pause, PauseEnd
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger

__all__ = ["Pauses"]

_LAST = 1 << 40
"""Behind all counts of calls."""
_MERGING_STEPS = 4
"""Consecutive steps with a merge, after which the user is told."""
_MERGE_WAIT_S = 60.0
_MERGE_WAIT_PERIODS = 2
"""A reader waits for the other workers this long, and so many periods in addition: a slower group may be that far
behind. After that they are taken to wait for the reader, in a call that is not patched.
"""


class Pauses:
    """The pauses of one worker.

    Args:
        worker: this worker.
        merge: merges the groups, or returns False; collective over the workers.
        end_pushes: lets the other groups train on without this one.
        merger: returns this worker's, while the groups make local steps.

    Attributes:
        is_split: there are several groups.
    """

    _site: Callable[[], str]
    """Returns the script's current file and line."""

    def __init__(
        self,
        worker: WorkerContext,
        *,
        merge: Callable[[], bool],
        end_pushes: Callable[[], None],
        merger: Callable[[], Merger | None],
    ) -> None:
        self.worker = worker
        self.is_split = False
        self._merge = merge
        self._end_pushes = end_pushes
        self._merger = merger
        self._owner = os.getpid(), threading.get_ident()
        self._is_paused = self._is_between_steps = False
        self._is_merged = True
        self._num_calls = self._num_steps = self._num_passes = self._num_collectives = 0
        self._num_partial = 0
        """Collectives of some workers since the last one of all."""
        self._ended_s = time.monotonic()
        self._step_s = 0.0
        self._merged_steps: deque[int] = deque(maxlen=_MERGING_STEPS)
        self._timed_out_step: int | None = None
        self._responses: list[PauseEnd] = []
        worker.client.control.register(PauseEnd, self._responses.append)

    def end_step(self) -> None:
        """Run when a gradient has been reduced."""
        now_s = time.monotonic()
        self._step_s = now_s - self._ended_s
        self._ended_s = now_s
        self._num_steps += 1
        self._num_passes = 0
        self._num_collectives = 0
        self._num_partial = 0
        self._is_merged = False
        self._is_between_steps = True

    def begin_pass(self, *, may_be_last: bool = False) -> None:
        """Run before a training forward pass. No merge may come between it and its backward pass."""
        self._give_back()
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

    def on_read(self) -> None:
        """Run before the script uses the trained model."""
        if self._is_watching and self._may_merge and not self._pause(wants_merge=True) and (merger := self._merger()):
            merger.borrow()
            self.worker.notices.say(
                "the script reads its model while other workers train, as for a periodic checkpoint of the first rank:"
                f" it gets the last merged model, which lacks the last {self.worker.client.grouping.period} steps or so"
            )

    def _give_back(self) -> None:
        if self.is_split and (merger := self._merger()):
            merger.give_back()

    @property
    def _is_watching(self) -> bool:
        return self._is_between_steps and self._owner == (os.getpid(), threading.get_ident())

    @property
    def _may_merge(self) -> bool:
        return self.is_split and not self._is_merged

    def _enter(self, call: str, site: str = "") -> None:
        """Report a collective of all workers, so that the coordinator notices if another worker will not call it."""
        self._give_back()
        if self.is_split and not self._is_paused:
            self._send(call=call, site=site)
            self._num_calls += 1

    def _meet(self, call: str, site: str = "", *, wants_merge: bool = False) -> None:
        """Run before a collective of all workers between two steps. Another worker may be waiting to read the model."""
        if self._may_merge:
            self._pause(wants_merge=wants_merge, call=call, site=site)
        self._num_partial = _LAST
        self._enter(call, site)
        self._num_collectives += 1
        self._num_partial = 0

    def _pause(self, *, wants_merge: bool, call: str = "", site: str = "") -> bool:
        """Wait for the coordinator's decision, and return whether the groups have merged."""
        control = self.worker.client.control
        limit_s = _MERGE_WAIT_S + _MERGE_WAIT_PERIODS * self.worker.client.grouping.period * self._step_s
        if self._timed_out_step == self._num_steps - 1:  # the others may wait for this reader in every step
            limit_s = self._step_s
        self._send(waits=True, wants_merge=wants_merge, call=call, site=site)
        with self.worker.metrics.waiting(), self._unwatched():
            if wants_merge and not control.wait_at_most(limit_s, lambda: bool(self._responses)):
                self._timed_out_step = self._num_steps
                self.worker.notices.warn(
                    f"the script reads its model at {self._site()}, but for {limit_s:.0f} s the other workers have"
                    " neither trained nor ended, so it lacks the steps since the last merge; call a barrier on all"
                    " ranks after it",
                    key=f"unmerged read at {self._site()}",
                    is_local=True,
                )
                self._send(call=call)
            while (response := self._next_response()).is_overtaken:
                self._end_pushes()
            if response.steps:
                self._num_steps = response.steps[-1]
                self._num_passes = 0
                self._on_uneven_steps(response.steps)
            self._is_merged = response.merges and self._merge()
        if self._is_merged:
            self._note_merge()
        return self._is_merged

    def _on_uneven_steps(self, steps: list[int]) -> None:
        """Run when the groups have stopped at these different steps."""

    def _note_merge(self) -> None:
        self._merged_steps.append(self._num_steps)
        if len(self._merged_steps) == _MERGING_STEPS > self._num_steps - self._merged_steps[0]:
            self.worker.notices.warn(
                "the groups merge in every step, so local steps save nothing, because the script saves, copies or"
                f" evaluates its model in every step (at {self._site()}); do that less often, update a moving average"
                " from parameters(), or pass --sync-mode sync",
                key="merges",
            )

    def _next_response(self) -> PauseEnd:
        control = self.worker.client.control
        control.wait("the other workers to continue or to stop training", until=lambda: bool(self._responses))
        return self._responses.pop(0)

    @contextlib.contextmanager
    def _unwatched(self) -> Iterator[None]:
        self._is_between_steps = False
        self._is_paused = True
        began_s = time.monotonic()
        try:
            yield
        finally:
            self._ended_s += time.monotonic() - began_s  # a pause is no part of a step's duration
            self._is_paused = False
            self._is_between_steps = True

    def _send(self, **fields: Any) -> None:
        if self.is_split:
            self.worker.client.control.send_to_coordinator(self._message(**fields))

    def _message(self, **fields: Any) -> Pause:
        place = [self._num_passes, self._num_collectives, self._num_partial]
        return Pause(rank=self.worker.rank, step=self._num_steps, place=place, num_calls=self._num_calls, **fields)
