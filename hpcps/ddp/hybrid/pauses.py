"""A worker's side of ``coordinator/pauses.py``: what its script does between two steps decides whether groups merge.

A worker pauses before each collective of all workers, and before the script saves, copies, loads, moves or evaluates
the trained model or exhausts a loader. ``parameters()`` also serves clipping, ``zero_grad`` and moving averages, so it
counts as a read only when the script calls it more often than after each of its recent steps, as after a ``break``.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Any

import torch

from hpcps.ddp.notices import Notices
from hpcps.protocol.batch_messages import Pause, PauseEnd
from hpcps.torch.intercept.patches import watch_exhaustion
from hpcps.torch.intercept.read_patches import watch_reads
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.intercept.wait_patches import watch_collectives
from hpcps.worker.context import WorkerContext

__all__ = ["Pauses"]

_LAST = 1 << 40
"""Behind all counts of calls."""
_RECENT_STEPS = 16
"""A call of ``parameters()`` that is rarer than this is a read. Moving averages often have a period of 10."""
_MERGING_STEPS = 4
"""Consecutive steps with a merge, after which the user is told."""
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
        trained: the modules that hold trained parameters, directly or in their children.
        merge: merges the groups, or returns False; collective over the workers.
        end_pushes: lets the other groups train on without this one.
        on_collective: gets the arguments of each of the script's collectives between two steps.

    Attributes:
        is_split: there are several groups.
        collective_site: where the script last called a collective of all workers; empty for one of hpcps.
    """

    worker: WorkerContext
    notices: Notices
    _: KW_ONLY
    trained: set[torch.nn.Module]
    merge: Callable[[], bool]
    end_pushes: Callable[[], None]
    on_collective: Callable[[object], None]

    def __post_init__(self) -> None:
        self.is_split = False
        self.collective_site: str | None = None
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
        self._merged_steps: deque[int] = deque(maxlen=_MERGING_STEPS)
        self._timed_out_step: int | None = None
        self._num_listings = 0
        """Calls of ``parameters()`` since the last backward pass."""
        self._recent_listings = deque([0], maxlen=_RECENT_STEPS)
        self._has_stepped = False
        self._responses: list[PauseEnd] = []
        self.worker.client.control.register(PauseEnd, self._responses.append)
        self.worker.client.before_collective = self._on_own_collective
        watch_reads(self._on_method)
        watch_exhaustion(self.on_read)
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
        self._is_merged = False
        self._is_between_steps = True

    def begin_pass(self, *, may_be_last: bool) -> None:
        """Run before a training forward pass. No merge may come between it and its backward pass."""
        if self._num_listings or self._has_stepped:
            self._recent_listings.append(self._num_listings)
        self._num_listings = 0
        self._has_stepped = False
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
        self._has_stepped = True

    def on_read(self) -> None:
        """Run before the script uses the trained model."""
        if self._is_watching and self._may_merge and not self._pause(wants_merge=True):
            self.notices.say(
                "the script reads its model while other workers train, as for a periodic checkpoint of the first rank,"
                " or after it has replaced the weights on some ranks:"
                " it gets the parameters of its own group, which lack the other groups' last"
                f" {self.worker.client.grouping.period} steps or so"
            )

    def close(self) -> None:
        """Let the other workers merge if they read the model after this one has ended, and stop watching."""
        if self._is_watching and self._may_merge:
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
        watch_exhaustion(None)
        watch_collectives(None)

    @property
    def _is_watching(self) -> bool:
        return self._is_between_steps and self._owner == (os.getpid(), threading.get_ident())

    @property
    def _may_merge(self) -> bool:
        return self.is_split and not self._is_merged

    def _on_method(self, module: torch.nn.Module, method: str) -> None:
        # The forward pass of a wrapper calls that of the model.
        parts = [module] if method == "forward" else module.modules()
        if self._is_merged or self.trained.isdisjoint(parts):
            return
        if not self._is_watching:
            self._has_unmerged_read |= method == "state_dict" and self.is_split
        elif method == "named_parameters":
            self._num_listings += 1
            if self._num_listings > max(self._recent_listings):
                self.on_read()
        else:
            self.on_read()

    def _on_collective(self, name: str, group: Any, arguments: object) -> None:
        if group.size() < self.worker.num_workers or name.startswith(_POINT_TO_POINT):
            if self._is_watching:
                self._send()
                self._num_partial += 1
        elif self._is_watching:
            self.collective_site = script_site() or "an unknown line"
            self._meet(_END if name == "shutdown" else name, self.collective_site)
        elif not _is_in_backward():  # on a GPU, backward runs on a thread that is not watched
            self._enter(_END if name == "shutdown" else name)
        if self._is_watching and group.size() > 1:
            self.on_collective(arguments)

    def _on_own_collective(self) -> None:
        if self._is_watching:
            self.collective_site = self.collective_site or ""
            self._meet(_OWN)
        elif _is_in_backward() or self._owner == (os.getpid(), threading.get_ident()):
            self._enter(_OWN)

    def _enter(self, call: str, site: str = "") -> None:
        """Report a collective of all workers, so that the coordinator notices if another worker will not call it."""
        if self.is_split and not self._is_paused:
            self._send(call=call, site=site)
            self._num_calls += 1

    def _meet(self, call: str, site: str = "") -> None:
        """Run before a collective of all workers between two steps. Another worker may be waiting to read the model."""
        if self._may_merge:
            self._pause(wants_merge=call == _END, call=call, site=site)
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
                self.notices.warn(
                    f"the script reads its model at {script_site()}, but for {limit_s:.0f} s the other workers have"
                    " neither trained nor ended, so it gets the parameters of its own group; call"
                    " torch.distributed.barrier() on all ranks after it",
                    key=f"unmerged read at {script_site()}",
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
        if self._is_merged:
            self._note_merge()
        return self._is_merged

    def _note_merge(self) -> None:
        self._merged_steps.append(self._num_steps)
        if len(self._merged_steps) == _MERGING_STEPS > self._num_steps - self._merged_steps[0]:
            self.notices.warn(
                "the groups merge in every step, so local steps save nothing, because the script saves, copies or"
                f" evaluates its model in every step (at {script_site()}); do that less often, update a moving average"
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
            place = [self._num_passes, self._num_collectives, self._num_partial]
            self.worker.client.control.send_to_coordinator(
                Pause(rank=self.worker.rank, step=self._num_steps, place=place, num_calls=self._num_calls, **fields)
            )


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1
