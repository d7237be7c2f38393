"""Finds the places at which a DDP script pauses (``worker/pauses.py``).

It reads the model when it saves, copies, loads, moves or evaluates it, or exhausts a loader. ``parameters()`` also
serves clipping, ``zero_grad`` and moving averages, so it counts as a read only when the script calls it more often than
after each of its recent steps, as after a ``break``.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpcps.engine.intercept.patches import watch_exhaustion
from hpcps.engine.intercept.read_patches import watch_reads
from hpcps.engine.intercept.sites import script_site
from hpcps.engine.intercept.wait_patches import watch_collectives
from hpcps.worker import pauses
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger

__all__ = ["Pauses"]

_RECENT_STEPS = 16
"""A call of ``parameters()`` that is rarer than this is a read. Moving averages often have a period of 10."""
_POINT_TO_POINT = ("send", "recv")
_END = "its end"
_OWN = "a collective of hpcps"


class Pauses(pauses.Pauses):
    """The pauses of one worker of a DDP script. It notices nothing before `watch`.

    Attributes:
        collective_site: where the script last called a collective of all workers; empty for one of hpcps.
    """

    _site = staticmethod(script_site)

    def __init__(
        self,
        worker: WorkerContext,
        *,
        merge: Callable[[], bool],
        end_pushes: Callable[[], None],
        merger: Callable[[], Merger | None],
    ) -> None:
        super().__init__(worker, merge=merge, end_pushes=end_pushes, merger=merger)
        self.collective_site: str | None = None
        self._has_unmerged_read = False
        """The script has read the model between the last forward pass and its backward pass."""
        self._num_listings = 0
        """Calls of ``parameters()`` since the last backward pass."""
        self._recent_listings = deque([0], maxlen=_RECENT_STEPS)
        self._has_stepped = False

    def watch(
        self, model: torch.nn.Module, params: Sequence[torch.Tensor], *, on_collective: Callable[[object], None]
    ) -> None:
        """Watch a model on this thread. ``on_collective`` gets the arguments of each collective between two steps."""
        ids = set(map(id, params))
        self.trained = {each for each in model.modules() if not ids.isdisjoint(map(id, each.parameters()))}
        self.on_collective = on_collective
        self._owner = os.getpid(), threading.get_ident()
        self.worker.client.before_collective = self._on_own_collective
        watch_reads(self._on_method)
        watch_exhaustion(self.on_read)
        watch_collectives(self._on_collective)

    def end_step(self) -> None:
        super().end_step()
        self._has_unmerged_read = False

    def begin_pass(self, *, may_be_last: bool = False) -> None:
        if self._num_listings or self._has_stepped:
            self._recent_listings.append(self._num_listings)
        self._num_listings = 0
        self._has_stepped = False
        super().begin_pass(may_be_last=may_be_last)

    def note_change(self) -> None:
        """Run when the script's optimizer has stepped."""
        self._is_merged = False
        self._has_stepped = True

    def close(self) -> None:
        """Let the other workers merge if they read the model after this one has ended, and stop watching."""
        if self._is_watching and self._may_merge:
            self._pause(wants_merge=False, call=_END, site="its exit")
        elif self._has_unmerged_read:
            self.worker.notices.warn(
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

    def _on_method(self, module: torch.nn.Module, method: str) -> None:
        # The forward pass of a wrapper calls that of the model.
        parts = [module] if method == "forward" else module.modules()
        if self._is_merged or self.trained.isdisjoint(parts):
            return
        if not self._is_watching:
            if method == "state_dict" and self.is_split:
                self._has_unmerged_read = True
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
            self._meet(_END if name == "shutdown" else name, self.collective_site, wants_merge=name == "shutdown")
        elif not _is_in_backward():  # on a GPU, backward runs on a thread that is not watched
            self._enter(_END if name == "shutdown" else name)
        if self._is_watching and group.size() > 1:
            self.on_collective(arguments)

    def _on_uneven_steps(self, steps: list[int]) -> None:
        self.worker.notices.warn(
            f"the groups have left the training loop at different steps, from {steps[0]} to {steps[-1]}, because each"
            " has its own weights and gradients, and they merge only now; all_reduce the condition to stop together",
            key="steps",
        )

    def _on_own_collective(self) -> None:
        if self._is_watching:
            self.collective_site = self.collective_site or ""
            self._meet(_OWN)
        elif _is_in_backward() or self._owner == (os.getpid(), threading.get_ident()):
            self._enter(_OWN)


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() != -1
