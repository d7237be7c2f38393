"""One worker's run through the micro-batches of a step. It watches them, and handles the collectives between them.

Once workers run different numbers of micro-batches, a collective between them would deadlock. During a check the
workers run in lockstep, so collectives really run and their call sites are recorded. Later, a collective at such a
site gets a local result. One at a new site gets it only if a trace shows that it does not feed the gradient, or if it
follows the backward pass, in which case the check is repeated. Otherwise the job ends with an error, because the other
workers cannot join it.

After the step's last backward pass the workers meet again, and a collective really runs if all of them call one. A
script that counts its own micro-batches may call it on one worker only; that one gets a local result too. The same
holds in every step in lockstep once batches have been reassigned, because the counters then differ for good.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from hpcps.ddp.balancing.assignment_client import LoaderSize
from hpcps.ddp.micro.collectives import Collective, intercept, num_collectives
from hpcps.ddp.micro.flow import BatchFlow
from hpcps.ddp.micro.initial_check import MicroBatchCheck, late_objection
from hpcps.ddp.micro.leftovers import Leftovers
from hpcps.ddp.micro.loop_watch import LoopWatch
from hpcps.ddp.micro.objections import Finding, Objection
from hpcps.ddp.micro.state_watch import StateWatch
from hpcps.errors import DataError
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.trace.compiled_calls import keeping_stopped_traces
from hpcps.worker.stopwatch import Span

__all__ = ["MicroBatch", "Step"]


@dataclass(slots=True, kw_only=True)
class Step:
    """What the micro-batches of one step share.

    Attributes:
        group: the model's process group.
        num_drawn: micro-batches that this worker has drawn.
        num_samples: samples of the micro-batches that it runs.
        shape: the loader size of the step of all workers, or None in the first check.
        check: collects evidence, if the step is part of one.
        flow: records the operators of some micro-batches, in a check and now and then between two.
        traced: their places in the step.
        leftovers: observes what they leave behind.
        watch: lists the operators of the first micro-batch, if none is traced.
        state: compares the long-lived state.
        sites: None if the workers run in lockstep; else where collectives are known to allow a local result.
        all_call: returns whether all workers call a further collective in a micro-batch that they run together,
            given whether this one does. None where they need not ask.
        batches: the micro-batches that have begun.
        has_synced: the gradient has been reduced.
        has_new_site: a collective at a new site has followed a backward pass, and may feed a later loss.
        overhead_s: time that recording has added since the last backward pass.
    """

    group: Any
    num_drawn: int
    num_samples: int
    shape: LoaderSize | None = None
    check: MicroBatchCheck | None = None
    flow: BatchFlow | None = None
    traced: range = range(0)
    leftovers: Leftovers | None = None
    watch: LoopWatch | None = None
    state: StateWatch | None = None
    sites: set[str] | None = None
    all_call: Callable[[bool], bool] | None = None
    batches: list[MicroBatch] = field(default_factory=list)
    has_synced: bool = False
    has_new_site: bool = False
    overhead_s: float = 0.0

    @property
    def traces_next(self) -> bool:
        """Whether the operators of the next micro-batch are recorded."""
        return len(self.batches) in self.traced


class MicroBatch:
    """A whole micro-batch in this worker's step. Its loss needs no weight, and the step is timed as one batch.

    Attributes:
        step: the same object for all micro-batches of a step.
        size: its samples.
        step_samples: samples of all the worker's micro-batches in the step.
        done_samples: samples of its micro-batches up to and including this one.
        is_last: its backward pass reduces the gradient.
        shape: the loader size of the step of all workers; None while it is undecided whether the loader will be split
            instead.
        work: the timed spans up to the end of each of its backward passes.
        overhead_s: the part of it that hpcps has spent.
        is_traced: its operators are recorded, so its time does not show the worker's speed.
        calls: the sites of its collectives before its first backward pass, and after it.
    """

    def __init__(self, step: Step, *, size: int, is_last: bool) -> None:
        self.step = step
        self.size = size
        self.step_samples = step.num_samples
        self.done_samples: int = size + (step.batches[-1].done_samples if step.batches else 0)
        self.is_last = is_last
        self.shape = step.shape
        self.work: list[Span] = []
        self.overhead_s = 0.0
        self.is_traced = step.traces_next
        self.calls: tuple[list[str], list[str]] = [], []
        self._index = len(step.batches)
        self._flow = step.flow if self.is_traced else None
        self._loop_watch = None if self._index else step.watch
        self._late_flow: BatchFlow | None = None
        """Follows a collective at a new site to the loss."""
        self._inputs: object = None
        self._has_forward = False
        self._is_alone = False
        """Another worker has left the micro-batch that they ran together."""
        self._backward_site = ""
        self._new_site = ""
        self._num_collectives = 0
        """What the process group should have counted."""

    def begin(self, batch: object) -> None:
        """Run before the script gets the batch."""
        step = self.step
        if step.state is not None and self.is_last:
            step.state.compare()
        if step.check is not None:
            self._num_collectives = num_collectives(step.group)
        if self._flow is not None and step.leftovers is not None:
            self._flow.begin(batch, own=step.leftovers.own, is_last=self.is_last)
        step.batches.append(self)
        if step.check is not None or step.sites is not None or step.all_call is not None:
            intercept(self._on_collective)
        if self._loop_watch is not None:
            self._loop_watch.enter_body()

    def end(self) -> None:
        """Run when the script is done with it, also after an exception."""
        intercept(None)
        if self._loop_watch is not None:
            self._loop_watch.stop()
        began_s = time.monotonic()
        check = self.step.check
        if check is not None and not self.is_last:
            self._check_unseen(check)
        if self._flow is not None and check is not None:
            check.end_traced(is_last=self.is_last)
        elif self._flow is not None:
            self._flow.read()
        if self._late_flow is not None:
            self._late_flow.read()
        if self.step.leftovers is not None:
            ops = self._flow.take_ops() if self._flow is not None else ()
            self.step.leftovers.end_batch(ops, index=self._index - self.step.traced.start, is_last=self.is_last)
            self.step.overhead_s += time.monotonic() - began_s
        if self._flow is not None:
            self.step.overhead_s += self._flow.take_overhead_s()
        self._flow = None
        self._late_flow = None

    def leave(self) -> None:
        """Run after `end`, unless the script has left its loop. Collective over the workers that run it together."""
        if self.step.all_call is not None and self._is_together and not self._is_alone:
            self.step.all_call(False)

    def begin_forward(self, inputs: object, *, syncs: bool) -> None:
        """Run before a training forward pass, whose backward pass reduces the gradient if it ``syncs``."""
        self._has_forward = True
        if self._loop_watch is not None:
            self._loop_watch.stop()
        self._inputs = inputs if self._flow is not None else None
        if self.step.leftovers is not None and self._flow is not None and self._index:
            self.step.leftovers.begin_forward()
        if syncs and not self.is_last:
            self._object(Objection.SYNCS)

    def end_forward(self, outputs: object) -> None:
        """Run after any forward pass."""
        if self._flow is not None and self._inputs is not None:
            self._flow.note_model(self._inputs, outputs)
            if self.step.leftovers is not None and self._index:
                self.step.leftovers.end_forward(script_site())
        self._inputs = None
        if self.step.state is not None:
            self.step.state.end_forward()
        if self._loop_watch is not None:
            self._loop_watch.enter_body(is_after_backward=bool(self.work))

    def begin_backward(self, losses: Sequence[torch.Tensor]) -> float:
        """Run before a backward pass. Returns the seconds that hpcps itself has spent since the last call."""
        step = self.step
        flow = self._flow
        if self._loop_watch is not None:
            with keeping_stopped_traces():
                self._loop_watch.stop()
        if step.leftovers is not None and not step.has_synced:
            self._backward_site = script_site()
            step.leftovers.begin_backward(self._backward_site)
        if step.check is not None and not step.has_synced:
            self._check_unseen(step.check)
        if flow is not None:
            flow.note_loss(losses)
            step.overhead_s += flow.take_overhead_s()
        if (late := self._late_flow) is not None:
            self._late_flow = None
            late.note_loss(losses)
            if late_objection(late.read(), num_workers=step.group.size(), num_accumulated=step.num_drawn):
                raise _too_late(f"the collective at {self._new_site} may feed the gradient")
        overhead_s = step.overhead_s
        step.overhead_s = 0.0
        self.overhead_s += overhead_s
        return overhead_s

    def end_backward(self, work: Span, *, synced: bool) -> None:
        """Run at its end, with the work since the end of the previous one."""
        self.work.append(work)
        self.step.has_synced |= synced and self.is_last
        if self.step.leftovers is not None:
            self.step.leftovers.end_backward()

    def after_backward(self) -> None:
        """Run when it has returned to the script."""
        if self._loop_watch is not None:
            self._loop_watch.enter_body(is_after_backward=True)

    @property
    def _is_together(self) -> bool:
        """Whether all workers are in this micro-batch."""
        return self.step.has_synced or self.step.sites is None

    def _on_collective(self, call: Collective) -> Any:
        step = self.step
        if self._is_together and not self._is_alone_in(call):
            return call.run() if step.has_synced else self._watch(call)
        if step.sites is None:
            self._object(Objection.IRREGULAR)
            if call.has_local_result and self.work:
                return call.run_locally()
            raise _too_late(f"the script calls {call.name} at {script_site()} on some workers only")
        is_new = call.site not in step.sites
        if not call.has_local_result or (is_new and not self._has_forward):
            raise _too_late(f"the script calls {call.name} at {script_site()} between the micro-batches of a step")
        if is_new and self.work:
            step.sites.add(call.site)
            step.has_new_site = True
        elif is_new and self._late_flow is None:
            self._new_site = script_site()
            self._late_flow = BatchFlow(is_late=True)
            self._late_flow.begin(())
        handle = call.run_locally()
        if self._late_flow is not None:
            self._late_flow.note_collective(call.outputs)
        return handle

    def _is_alone_in(self, call: Collective) -> bool:
        """Whether another worker has left this micro-batch without the collective. Collective over the workers."""
        step = self.step
        if step.all_call is None or call.group.size() != step.group.size() or call.name.startswith(("send", "recv")):
            return False
        self._is_alone = self._is_alone or not step.all_call(True)
        return self._is_alone

    def _watch(self, call: Collective) -> Any:
        self.calls[bool(self.work)].append(call.site)
        if self.step.check is not None:
            self.step.check.sites.setdefault(call.site, script_site())
        if not call.has_local_result:
            self._object(Objection.IRREGULAR)
        before = num_collectives(self.step.group)
        handle = call.run()
        self._num_collectives += num_collectives(self.step.group) - before
        if self._flow is not None:
            self._flow.note_collective(call.outputs)
        return handle

    def _check_unseen(self, check: MicroBatchCheck) -> None:
        """Find collectives from backward, compiled code or C++. DDP has its own in the first forward pass of a step."""
        found = num_collectives(self.step.group)
        if found != self._num_collectives and (self._index or self.work):
            check.object(Objection.IRREGULAR, self._backward_site)
        self._num_collectives = found

    def _object(self, objection: Objection) -> None:
        if self.step.check is not None:
            self.step.check.object(objection, script_site())
        elif self.step.sites is not None:
            raise _too_late(Finding(objection, script_site()).cause)


def _too_late(reason: str) -> DataError:
    return DataError(
        f"cannot continue with different numbers of micro-batches on the workers: {reason}, unlike in the first steps;"
        " do that only after a step's last backward pass, or pass --set partition.micro_batches=off"
    )
