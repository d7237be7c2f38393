"""Looks for what the micro-batches of one loop leave behind, after the check has found nothing.

    every step     the long-lived state is compared (``state_watch.py``), and the loop's operators (``loop_watch.py``)
    now and then   micro-batches are traced (`Probes`), which also shows new tensors and the script's line

A finding asks all workers for another check. It is reported whatever that shows, and also if the script ends first.

`Probes` decides in which steps a worker traces one micro-batch, because a side effect may begin after a warm-up. A
probe needs no lockstep, so each worker decides alone. What it finds starts a check on all workers.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any

from hpcps.ddp.micro.flow import BatchFlow
from hpcps.ddp.micro.leftovers import Leftovers
from hpcps.ddp.micro.loop_watch import LoopWatch
from hpcps.ddp.micro.objections import Finding, Objection
from hpcps.ddp.micro.running import Step
from hpcps.ddp.micro.state_watch import StateWatch
from hpcps.ddp.session import Session
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.nested import tensors_in

__all__ = ["LATE", "LateEffects", "Probes"]

LATE = "; the gradients of earlier steps may differ from torchrun's, and so may the state that they updated"
_AFTER_CHANGE = range(1, 3)
"""The micro-batches that are probed after a change. Only two show a tensor that is rebound."""
_FIRST_STEP = 8
_MIN_INTERVAL_STEPS = 16
_COST_FRAC = 0.002
"""Of the run's time, for recording. Dispatching the operators to Python costs about as much again."""


class LateEffects:
    """One worker's observation; `WholeSteps` describes the arguments.

    Attributes:
        probes: the schedule of the traces between two checks.
        wants_check: something was found.
    """

    def __init__(self, session: Session, *, allows_totals: bool, is_open_ended: bool, owners: Sequence[Any]) -> None:
        self.probes = Probes()
        self.wants_check = False
        self._session = session
        self._allows_totals = allows_totals
        self._has_totals = False
        self._owners = owners
        self._watch = LoopWatch() if is_open_ended else None
        self._cache_sites: set[str] = set()
        self._known: set[str] = set()
        """The names of the state whose changes a check has judged, or that the user has been told about."""
        self._is_in_doubt = False
        self._certain: Finding | None = None
        self._probed: Finding | None = None

    @uncompiled
    def begin_step(self, step: Step, batches: Sequence[Any], *, num_batches: int, number: int) -> None:
        """Choose what is observed in a step. ``num_batches`` is this worker's number if they may differ, and else 0."""
        census = self._session.checks.census
        if census is not None:
            census.note_batches(tensors_in(batches))
        if census is not None and (num_batches > 1 or (step.check is not None and len(batches) > 1)):
            if num_batches:
                census.refresh()
            step.state = StateWatch(self._session.ddp_models, census, owners=self._owners, batches=batches)
        if step.check is not None:
            self._trace(step, step.check.flow, range(step.check.num_traced))
        elif num_batches >= _AFTER_CHANGE.stop and self._is_in_doubt:
            self._is_in_doubt = False
            self._trace(step, BatchFlow(notes_values=False), _AFTER_CHANGE)
        elif num_batches > 1 and self.probes.take(number):
            self._trace(step, BatchFlow(notes_values=False), range(1))
        elif num_batches >= _AFTER_CHANGE.stop:
            step.watch = self._watch

    def end_batch(self, step: Step) -> None:
        """Run after each micro-batch."""
        if step.watch is not None and len(step.batches) == 1 and step.watch.take_change():
            self._trace(step, BatchFlow(notes_values=False), _AFTER_CHANGE)

    def end_step(self, step: Step) -> None:
        """Pass what a step has shown to its check, or ask for one."""
        check = step.check
        findings = [] if step.leftovers is None else step.leftovers.findings
        if check is not None and step.leftovers is not None:
            check.total_site = check.total_site or step.leftovers.total_site
            self._has_totals |= bool(check.total_site)
        elif step.leftovers is not None:
            self.probes.note_cost(sum(each.overhead_s for each in step.batches) + step.overhead_s)
        if step.state is not None:
            self._judge(step.state, is_check=check is not None)
        if check is not None:
            for finding in findings or filter(None, [self._certain]):
                check.object(*finding)
        elif findings or (self._certain is not None and step.state is not None):
            self._probed = findings[0] if findings else None
            self.wants_check = True
            self._session.notices.at_close = (
                f"whole micro-batches have moved, but {self._probed or self._certain}{LATE}"
            )
        self.wants_check |= step.has_new_site
        step.state = None

    def pass_check(self) -> None:
        """Run when a check has found nothing. What a probe has found may happen in only some steps."""
        if self._probed is not None:
            self._session.notices.say_unverified(f"that this was harmless, in one step: {self._probed.cause}")
        self._probed = None

    def _judge(self, state: StateWatch, *, is_check: bool) -> None:
        if self._session.checks.partial_gradients.is_changed:
            self._certain = Finding(Objection.GRADIENT, script_site())
        names = []
        for change in state.changes():
            may_be_total = self._has_totals or (self._allows_totals and state.sizes.get(change.name) == 1)
            if change.is_write and change.name in state.sizes and not may_be_total:
                self._certain = Finding(Objection.CHANGES, f"{change.name} (in the loop at {script_site()})")
            elif change.name not in self._known and (change.is_tensor or not is_check):
                self._known.add(change.name)
                self._is_in_doubt |= change.is_tensor and not is_check
                names.append(change.name)
        if names and not is_check:
            self._session.notices.say_unverified(
                f"that training does not depend on {', '.join(names)}, which the micro-batches at {script_site()}"
                " change: a faster worker runs more of them"
            )

    def _trace(self, step: Step, flow: BatchFlow, traced: range) -> None:
        step.flow = flow
        step.traced = traced
        models = self._session.ddp_models
        step.leftovers = Leftovers(
            models, is_alive=flow.is_alive, allows_totals=self._allows_totals, cache_sites=self._cache_sites
        )


class Probes:
    """One worker's schedule: as often as the cost allows, and at least whenever the number of steps has doubled.

    Attributes:
        is_last_step: the training ends with the current step, which is therefore probed.
    """

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self.is_last_step = False
        self._clock = clock
        self._last_step = 0
        self._next_s = math.inf

    def take(self, step: int) -> bool:
        """Return whether a step is probed. Steps count from the first in which micro-batches may be reassigned."""
        is_affordable = step >= self._last_step + _MIN_INTERVAL_STEPS and self._clock() >= self._next_s
        if not (self.is_last_step or is_affordable or step >= max(_FIRST_STEP, 2 * self._last_step)):
            return False
        self._last_step = step
        return True

    def note_cost(self, seconds: float) -> None:
        """Record what a probe has added to its step."""
        self._next_s = self._clock() + seconds / _COST_FRAC
