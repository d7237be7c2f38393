"""Refuses a gradient that each worker has overwritten with its own values, after the group has reduced it.

To notice such a write at once would cost a pass over the gradient in every step of every script. Instead the members
measure it where torch clips an old gradient, and where an optimizer steps after another one or ``average_gradients``.
The norms stay on their devices until the next reduction, which waits for those anyway, and are compared in its summary.

Any other such write makes the workers' parameters differ, which ``replicas.py`` finds. With the optimizer on the
servers it cannot, so there the members compare the gradients of some steps, and warn.

`OverwriteCheck` also raises the errors of ``missed_writes.py`` and ``reduction_point.py``.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.group import GroupGradients
from hpcps.torch.gradient.hooks import GradientHooks
from hpcps.torch.gradient.norms import partial_norms, read_norm
from hpcps.torch.step.missed_writes import MissedWriteCheck
from hpcps.torch.step.reduction_point import ReductionPointCheck
from hpcps.worker.client import WorkerClient
from hpcps.worker.columns import Fields, Rows
from hpcps.worker.step_agreement import UNMEASURED, norms_differ

__all__ = ["OverwriteCheck"]

logger = logging.getLogger(__name__)

_SAMPLE_INTERVAL_STEPS = 127
"""A prime, so that it meets a write that recurs every few steps. Steps whose number is a power of two are added."""


class OverwriteCheck(GradientHooks):
    """What one worker has clipped and stepped with."""

    def __init__(self, gradients: GroupGradients, client: WorkerClient, *, num_optimizers: int) -> None:
        self._gradients = gradients
        self._client = client
        self._num_optimizers = num_optimizers
        self.missed_writes = MissedWriteCheck(gradients)
        self.reduction_point = ReductionPointCheck(gradients, num_optimizers=num_optimizers)
        self._clipped: list[torch.Tensor] = []
        self._stepped: list[torch.Tensor] = []
        self._sampled: list[torch.Tensor] = []
        self._has_warned = False
        self._members = client.group.workers
        """The group that has made those steps."""
        self._has_stepped_apart = False
        """A summary has shown different stepped norms. The script may drop the gradient of that summary."""
        gradients.hooks.append(self)

    def before_clip(self, params: Iterable[torch.Tensor]) -> None:
        """Measure a gradient of an earlier step that torch is about to clip. It matters if the next step takes it."""
        self._clipped += partial_norms(each.grad for each in params)

    def measure_step(self, params: Iterable[torch.Tensor]) -> None:
        """Measure the gradient of a step, and refuse to continue if the members turn out to differ in it."""
        if len(self._members) > 1:
            self._stepped += partial_norms(each.grad for each in params)

    def before_apply(self, params: Iterable[torch.Tensor], on_servers: bool) -> None:
        """Measure the gradient that an optimizer is about to use, if the members have to compare it."""
        params = list(params)
        self.reduction_point.before_step(params)
        state = self._gradients.state
        is_due = state.num_reduced.bit_count() == 1 or not state.num_reduced % _SAMPLE_INTERVAL_STEPS
        may_differ = on_servers and len(self._members) > 1 and state.gradient.computed
        if is_due and may_differ and not (self._has_warned or self._stepped):
            self._sampled += partial_norms(each.grad for each in params)

    def leave_group(self) -> None:
        """Forget the clipped gradients, which say nothing about the members of another group."""
        self._clipped.clear()
        self.missed_writes.forget()

    def take_facts(self) -> Fields:
        """Return this member's numbers for the summary."""
        if not self._gradients.is_assigned:
            self._clipped.clear()
        return {
            "clipped_norm": _take_norm(self._clipped),
            "starts_by_clip": self.reduction_point.starts_by_clip,
            **self._take_step_facts(),
            **self.missed_writes.facts(),
        }

    def after_reduce(self) -> None:
        facts = self._gradients.state.last.facts
        self._members = self._client.group.workers
        self._compare_steps(facts)

    def check_step(self) -> None:
        """Raise `DataError` if the last summary shows that the members have clipped or applied different gradients."""
        facts = self._gradients.state.last.facts
        if self.missed_writes.has_missed_write:
            raise DataError(
                f"cannot step at rank {self._client.rank}: torch has clipped this worker's own gradient and, on other"
                " workers, the group's, as after a write to p.grad.data that changes no value; write p.grad = gradient,"
                " or call optimizer.clip_grad_norm_"
            )
        if norms_differ(facts["clipped_norm"].tolist()):
            raise DataError(
                f"cannot step at rank {self._client.rank}: the script has overwritten the p.grad of a backward pass in"
                " place, and torch's clipping has used each worker's own values; write p.grad = gradient, or call"
                " optimizer.clip_grad_norm_"
            )
        self._check_stepped()

    def check_last_step(self, *, everyone: bool = True) -> None:
        """Check a step that no reduction of the same group follows. Collective over the workers, or over the group."""
        own = self._take_step_facts()
        rows = self._client.gather_named("the other workers' last step", everyone=everyone, **own)
        if everyone:
            rows = rows[[self._client.roles.workers.index(rank) for rank in self._members]]
        self._members = self._client.group.workers
        self._compare_steps(rows)
        self.reduction_point.compare(rows)
        self._check_stepped()

    def before_close(self) -> None:
        """Run `check_last_step` among the workers that know that it is needed, once they are known to end the job."""
        is_one_group = len(self._members) == len(self._client.roles.workers)
        if self._num_optimizers > 1 or (is_one_group and self.reduction_point.is_pending):
            self._client.barrier()  # or the gather could pair with a job.sum that only some workers call
            self.check_last_step()
        elif self.reduction_point.is_pending:
            self.check_last_step(everyone=False)

    def _take_step_facts(self) -> Fields:
        norms = {"stepped_norm": _take_norm(self._stepped), "sampled_norm": _take_norm(self._sampled)}
        return {**norms, **self.reduction_point.take_facts()}

    def _compare_steps(self, rows: Rows) -> None:
        self._has_stepped_apart |= norms_differ(rows["stepped_norm"].tolist())
        if norms_differ(rows["sampled_norm"].tolist()):
            self._has_warned = True
            logger.warning(
                "the workers step with different gradients, and the servers do not average them: the script changes"
                " p.grad differently after it was averaged; change it alike on all workers, or add a term to the loss"
            )

    def _check_stepped(self) -> None:
        if self.reduction_point.has_reduced_apart:
            raise DataError(
                f"cannot continue at rank {self._client.rank}: the workers have stepped with different gradients."
                " torch's clipping averages an assigned p.grad over the group, so if only some workers call it, a later"
                " change hits the average on those and the local gradient on the others; clip on all workers, also for"
                " a log line, and make the same changes on all"
            )
        if self._has_stepped_apart:
            raise DataError(
                f"cannot continue at rank {self._client.rank}: an optimizer has stepped with each worker's own"
                " gradient, which the script had written over an averaged one; call its zero_grad() between the"
                " backward pass or the other optimizer's step and the assignment, or make the gradient a term of the"
                " loss. After average_gradients(), change p.grad alike on all workers"
            )


def _take_norm(terms: list[torch.Tensor]) -> float:
    norm = read_norm(terms) if terms else UNMEASURED
    terms.clear()
    return norm
