"""Weights each backward pass as the graph of its loss requires, for ``loss="auto"``.

    before backward   `LossWeights.inspect` classifies the loss (``form.py``) and reads its counts
    first gradient    `LossWeights.begin_gradient` gives `StepState` the result
    summary           the members compare their results (``worker/loss_checks.py``)
    step              `LossWeights.check` refuses a gradient whose weight may be wrong

The *density* of a batch is its count, such as its targets that are not ignored, per sample. A loss with one count is
weighted by its density, and the reduction divides by the group's, so no member waits for another. Micro-batches are
*pooled* in the same way. Any other loss with counts, and one that is accumulated, first gets the group's totals
(`CountExchange`), which give each term its own factor.
"""

from __future__ import annotations

import itertools
import logging
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch.utils.hooks import RemovableHandle

from hpcps.engine.device.arrays import read_together
from hpcps.engine.intercept.patches import watch_backward, watch_grad
from hpcps.engine.loss.counts import is_clamped
from hpcps.engine.loss.form import BatchTerm, LossForm, LossKind, as_multiplier, describe_loss
from hpcps.engine.loss.graph import LossTerm, activation_shapes, reaches, read_terms
from hpcps.engine.reduce.reducer import Reducer
from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext
from hpcps.worker.loss_checks import NUM_SIZES, REFUSALS, Finding, LossChecks, LossReport, misfit
from hpcps.worker.step_state import EMPTY_DENSITY, Floats, LocalBatch, MicroBatch, Phase, StepState

__all__ = ["LossWeights"]

logger = logging.getLogger(__name__)

_LARGE_DENSITY = 8.0
"""A density above this, or below its inverse, moves gradients toward the limits of an fp16 codec."""


class _Reading(NamedTuple):
    """The weight of one backward pass.

    Args:
        report: what the other members are told.
        batch_id: the id of its batch.
        signature: the signature of its loss.
        density: what the batch's samples are multiplied by.
        is_pooled: that density is not normalized, so the later passes of the gradient must have it too.
        is_sum: its loss is a sum.
        is_rescaled: that sum's gradient has been scaled to that of a mean.
        micro: its micro-batch, if it had one.
    """

    report: LossReport
    batch_id: float
    signature: tuple[object, ...] = ()
    density: float = 1.0
    is_pooled: bool = False
    is_sum: bool = False
    is_rescaled: bool = False
    micro: MicroBatch | None = None


class LossWeights:
    """The weights of one worker's backward passes. Until `start` is called, every batch is weighted by its samples.

    Args:
        worker: this worker.
        state: the state of its step.
        reducer: sums its gradients.
        refresh: updates ``state`` if the script has cleared its gradients.
    """

    def __init__(self, worker: WorkerContext, state: StepState, reducer: Reducer, refresh: Callable[[], None]) -> None:
        self._refresh = refresh
        self._worker = worker
        self._state = state
        self._reducer = reducer
        self._is_started = self._only_micro = self._is_auto = False
        self._checks = LossChecks()
        self._refusal = ""
        """Why no step may apply the last reduced gradient."""
        self._first_samples = 0.0
        """The size of the first batch whose loss was read. A factor that equals only other sizes is a constant."""
        self._next_unproven: float | None = None
        """`LoaderUse.unproven_elems` of the backward pass that has started."""
        self._unproven = 0.0
        """Their sum for ``_gradient``."""
        self._unscaled: torch.Tensor | None = None
        self._handles: list[RemovableHandle] = []
        self._next: _Reading | None = None
        """The reading of the backward pass that has started, until it yields a gradient."""
        self._last: _Reading | None = None
        """The reading of the last backward pass of ``_gradient``, with the findings of all."""
        self._before_loop: _Reading | None = None
        """The reading of the last backward pass of ``_gradient`` before its current loop over micro-batches."""
        self._gradient: object = None
        self._has_large_scales: bool | None = None
        self._accumulates = False
        """A backward pass has followed the last reduction. All members know that, even if the script has cleared it."""
        self._has_summed = False
        self._has_passed_factor = False
        """The script has called ``backward`` with a scalar other than 1."""

    def start(self, *, only_micro: bool = False, is_auto: bool = True) -> None:
        """Inspect the losses of this thread's backward passes from now on. Call it on all workers or on none.

        A single worker passes ``only_micro``: only its micro-batches need weights. Without ``is_auto``, losses are
        not reweighted, but only checked for a prefetched batch.
        """
        self._is_auto = is_auto
        self._is_started = True
        self._only_micro = only_micro
        watch_backward(self.inspect)
        watch_grad(self._inspect_grad)

    def close(self) -> None:
        """Stop inspecting."""
        if self._is_started:
            watch_backward(None)
            watch_grad(None)

    @contextmanager
    def unscaled(self, loss: torch.Tensor) -> Iterator[None]:
        """Inspect ``loss`` in this context, in place of its product with the job's loss scale."""
        self._unscaled = loss
        try:
            yield
        finally:
            self._unscaled = None

    def local_batch(self) -> LocalBatch:
        """Return this worker's part of the current batch, weighted by its samples."""
        batch = self._worker.batch
        num_members = len(self._worker.client.group.workers)
        if batch.assignment is None or batch.is_stale:
            frac = num_members / self._worker.num_workers
            return LocalBatch(samples=1.0, group_samples=float(num_members), share_frac=frac, num_members=num_members)
        return LocalBatch(
            samples=float(batch.assignment.count if batch.micro is None else batch.micro.size),
            group_samples=float(batch.assignment.group_count),
            share_frac=batch.assignment.batch_frac,
            batch_id=batch.global_id,
            num_members=num_members,
            micro=batch.micro,
        )

    @property
    def scale(self) -> float:
        """The factor for the gradients of the running backward pass, also before it has yielded the first."""
        state = self._state
        return state.gradient.scale if state.phase is Phase.BACKWARD else state.scale_of(self._weighted_batch())

    def _weighted_batch(self) -> LocalBatch:
        """Return this worker's part of the current batch, with the weight of the backward pass that has started."""
        batch = self.local_batch()
        reading = self._next
        if reading is None or reading.batch_id != batch.batch_id:
            return batch
        return batch._replace(
            density=reading.density,
            is_sum=reading.is_sum,
            is_rescaled=reading.is_rescaled,
        )

    # --- a step ----------------------------------------------------------------------------------------

    def inspect(
        self, losses: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None] = (), *, is_hooked: bool = True
    ) -> None:
        """Find the weight of a backward pass that is about to start. It may never reach a trained parameter.

        Without ``is_hooked``, the script gets the gradients of the pass, so its terms get no factors.
        """
        self._refresh()
        while self._handles:
            self._handles.pop().remove()
        batch = self.local_batch()
        self._next = None
        self._next_unproven = self._unproven_elems(lambda: activation_shapes(losses))
        if not self._inspects(batch):
            return
        try:
            given = itertools.zip_longest(losses if self._unscaled is None else [self._unscaled], gradients)
            terms = [term for loss, gradient in given for term in read_terms(loss, self._multiplier(gradient))]
        except RuntimeError:  # the graph is freed or modified, which backward will report
            return
        samples = int(batch.samples) if batch.batch_id else None
        form = describe_loss(terms, samples, knows_totals=self._worker.batch.has_summed)
        # The script may divide a sum's gradient by its batch size, or sum the same gathered rows on all workers.
        gathered = (self._worker.batch.num_gathered or -1,)
        sums = [each for each in form.terms if each.is_sum and (each.term.shape[:1] == gathered or not is_hooked)]
        if sums or not self._are_loss_scales(form.loss_scales):
            form = LossForm(kind=LossKind.UNKNOWN)
        earlier = self._last if self._gradient is self._state.gradient and self._state.phase is Phase.LOCAL else None
        if batch.micro is not None:  # each micro-batch continues what preceded their loop, not the one before it
            if earlier is None or not batch.micro.shares_loop(earlier.micro):
                self._before_loop = earlier
            elif earlier.micro != batch.micro:
                earlier = self._before_loop
        if form.kind is LossKind.SUM:
            self._next = self._read_sum(form, batch, earlier)
        else:
            self._next = self._read_mean(form, batch, earlier, is_hooked=is_hooked)

    def _inspect_grad(self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> None:
        """Read the loss of a ``torch.autograd.grad`` of trained parameters, whose result the script may assign."""
        is_nested = torch._C._current_graph_task_id() != -1
        if not (is_nested or set(map(id, inputs)).isdisjoint(map(id, self._reducer.params))):
            self.inspect(outputs, is_hooked=False)

    def begin_gradient(self, *, is_assigned: bool, is_scaled: bool, is_discarded: bool) -> None:
        """Call `StepState.begin_gradient` with the weight of the running backward pass."""
        batch = self._weighted_batch()
        reading = self._next
        self._next = None
        self._worker.flow.counts.advance()
        self._accumulates = True
        if self._state.sums_loss and self._worker.batch.has_summed and not batch.samples:
            raise DataError(
                f"cannot weight this step at rank {self._worker.rank}: the batch has fewer samples than workers, and"
                " job.sum has counted the samples of weight 0 that this worker got; pass drop_last=True to the loader"
            )
        if self._gradient is not self._state.gradient:
            self._gradient = self._state.gradient
            self._last = None
            self._unproven = 0.0
        unproven, self._next_unproven = self._next_unproven, None
        if not (batch.is_sum or (is_assigned and self._state.gradient.kept_weight)):  # these need no weight
            self._unproven += self._unproven_elems(None) if is_assigned or unproven is None else unproven
        if self._inspects(batch):
            if reading is None or reading.batch_id != batch.batch_id:
                finding = Finding(0) if is_assigned else Finding.UNKNOWN  # average_gradients asks for the mean
                report = LossReport(kind=LossKind.UNKNOWN, findings=finding)
                reading = _Reading(report=report, batch_id=batch.batch_id, micro=batch.micro)
            self._last = reading if self._last is None else _joined(self._last, reading)
        elif self._last is not None and not batch.samples:  # it lacks a pass that the others have
            self._last = self._last._replace(report=self._last.report._replace(misfit=math.nan))
        if batch.density > EMPTY_DENSITY and not 1 / _LARGE_DENSITY <= batch.density <= _LARGE_DENSITY:
            self._reducer.note_scaled()
        if batch.is_sum and not self._has_summed and self._worker.worker_index == 0:
            logger.info('the loss has reduction="sum", so the gradient is the sum over all workers')
        self._has_summed |= batch.is_sum
        self._state.begin_gradient(batch, is_scaled=is_scaled, is_discarded=is_discarded)

    def facts(self) -> list[float]:
        """Return this member's numbers for the summary, the same count on all members."""
        if not self._is_started:
            return []
        has_gradient = self._gradient is self._state.gradient and self._state.gradient.computed
        report = self._last.report if has_gradient and self._last is not None else LossReport()
        if has_gradient and self._worker.metrics.loader_use.may_keep_fillers:
            self._unproven = math.inf
        if has_gradient and self._unproven:
            report = report._replace(unproven_elems=self._unproven)
        return [*report[:-1], *report.sizes]

    def on_summary(self, rows: Floats) -> None:
        """Compare the members' `facts`."""
        self._accumulates = False
        if not self._state.gradient.kept_weight:
            self._refusal = ""
        if not self._is_started:
            return
        reports = [LossReport._make([*row[:-NUM_SIZES], row[-NUM_SIZES:]]) for row in rows.tolist()]
        if not (found := self._checks.decide(reports)):
            return
        for finding, text in REFUSALS.items():
            if finding in found and not self._refusal:
                self._refusal = text.format(samples=reports[0].samples)

    def check(self) -> None:
        """Raise `DataError` if the reduced gradient, or one that it adds to, may have wrong weights."""
        if self._refusal:
            raise DataError(f"cannot weight this step at rank {self._worker.rank}: {self._refusal}")

    # --- internals -------------------------------------------------------------------------------------

    def _inspects(self, batch: LocalBatch) -> bool:
        if self._only_micro and batch.micro is None:
            return False
        return self._is_auto and self._state.custom_weight is None and batch.samples > 0

    def _unproven_elems(self, shapes: Callable[[], list[tuple[int, ...]]] | None) -> float:
        if self._state.custom_weight is not None or self._state.sums_loss:
            return 0.0
        return self._worker.metrics.loader_use.unproven_elems(shapes)

    def _multiplier(self, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Return the factor that the argument of ``backward`` stands for. A tensor on a device is not read."""
        if gradient is None or gradient.numel() != 1 or not gradient.is_cpu:
            return gradient
        # A 1 is ``ones_like(loss)``, unless other values have shown that it may be 1 / samples.
        self._has_passed_factor |= gradient.item() != 1
        return as_multiplier(gradient) if self._has_passed_factor else None

    def _are_loss_scales(self, factors: Sequence[torch.Tensor]) -> bool:
        """Whether the tensors that multiply a sum are loss scales, not inverse counts. Reads only the first it gets."""
        if factors and self._has_large_scales is None:
            self._has_large_scales = min(read_together([each.reshape(()) for each in factors])) >= 1
        return not factors or bool(self._has_large_scales)

    def _read_sum(self, form: LossForm, batch: LocalBatch, earlier: _Reading | None) -> _Reading:
        """Weight a sum. Penalties and a gradient in ``p.grad`` are equal on all members, and must count only once."""
        factor = batch.sum_scale * batch.group_samples / batch.samples
        is_sum = earlier is None or earlier.is_sum
        is_held = any(param.numel() and param.grad is not None for param in self._reducer.params)
        is_rescaled = not is_sum or (is_held and self._state.phase is not Phase.LOCAL)
        if is_rescaled:
            self._scale_terms([(part, factor) for each in form.terms for part in each.parts])
        elif form.penalties and self._trains(form):
            self._scale_terms([(each, 1 / factor) for each in form.penalties])
        density = _inherited(earlier)
        return _Reading(
            report=LossReport(kind=form.kind, is_weighted=True, misfit=-math.log(density), samples=batch.samples),
            batch_id=batch.batch_id,
            signature=form.signature,
            density=density,
            is_pooled=_is_pooled(batch, earlier),
            is_sum=is_sum,
            is_rescaled=is_rescaled,
            micro=batch.micro,
        )

    def _read_mean(self, form: LossForm, batch: LocalBatch, earlier: _Reading | None, *, is_hooked: bool) -> _Reading:
        """Weight any other loss. ``earlier`` is the previous backward pass of the same gradient."""
        counts = self._read_counts(form.terms, batch)
        if not all(0 <= count < math.inf for count in counts):
            form = LossForm(kind=LossKind.UNKNOWN)
            counts = []
        findings = self._ambiguities(form, batch)
        is_pooled = _is_pooled(batch, earlier)
        is_alone = form.kind is LossKind.COUNTED and len(counts) == 1 and self._state.syncs and not self._accumulates
        exchanges = is_hooked and not (is_pooled or is_alone) and any(each.is_counted for each in form.terms)
        exchanges = exchanges and self._trains(form)
        factors = [1.0] * len(counts)
        density = 1.0
        if exchanges and (factors := self._group_factors(form, counts, batch)) == []:
            factors = [1.0] * len(counts)
            findings |= Finding.DISAGREEMENT
        elif exchanges and len(counts) == 1 and not form.penalties:  # gradients that are not the group's stay unscaled
            density = factors.pop() or _density(form.terms[0], 0.0, batch)
            factors = [1.0]
        elif earlier is not None and (earlier.signature != form.signature or earlier.batch_id == batch.batch_id != 0):
            density = _inherited(earlier)  # the losses of a step add up, so they must keep their proportions
        elif form.kind is LossKind.COUNTED and not exchanges:
            density = _density(form.terms[0], counts[0], batch)
            if earlier is not None and not math.isclose(density, earlier.density):
                findings |= Finding.ACCUMULATED
        means = [each for each in form.terms if each.is_plain_mean]
        sizes = [abs(each.num_elems * each.divisor) for each in means]
        log_misfit = _log_misfit(form.terms, counts, [batch.samples * density * each for each in factors])
        for at, each in enumerate(form.terms):
            if each.is_sum:
                factors[at] = batch.sum_scale * batch.group_samples / batch.samples
        self._scale_terms([(part, by) for each, by in zip(form.terms, factors, strict=True) for part in each.parts])
        is_divided = form.kind is LossKind.COUNTED and form.terms[0].is_divided
        report = LossReport(
            kind=form.kind,
            is_weighted=density != 1 or any(each != 1 for each in factors),
            findings=findings,
            misfit=log_misfit,
            divisor=math.prod(each.divisor for each in means),
            sizes=[sum(sizes[at::NUM_SIZES]) for at in range(NUM_SIZES)],
            count_value=counts[0] if is_divided else 0.0,
            num_elems=form.terms[0].num_elems if is_divided else 0.0,
            samples=batch.samples,
        )
        return _Reading(
            report=report,
            batch_id=batch.batch_id,
            signature=form.signature,
            density=density,
            is_pooled=is_pooled,
            micro=batch.micro,
        )

    def _ambiguities(self, form: LossForm, batch: LocalBatch) -> Finding:
        """Return why this member cannot tell what a loss is. The other members' reports may settle it."""
        findings = Finding.UNKNOWN if form.kind is LossKind.UNKNOWN else Finding(0)
        self._first_samples = self._first_samples or batch.samples
        if form.is_times_samples and batch.samples == self._first_samples:
            findings |= Finding.TIMES_SAMPLES
        if batch.batch_id and not self._only_micro and any(each.is_by_size for each in form.terms):
            findings |= Finding.BY_SIZE
        return findings

    def _group_factors(self, form: LossForm, counts: Sequence[float], batch: LocalBatch) -> list[float]:
        """Return each term's fraction of the group's count over the batch's fraction of its samples.

        The list is empty if the members' terms differ.
        """
        terms = float(zlib.crc32(repr(form.signature).encode()))
        own = [terms, batch.samples, *counts, *(each.divisor for each in form.terms)]
        with self._worker.metrics.waiting():
            rows = self._worker.flow.counts.exchange(own)
        if any(row[0] != terms for row in rows) or sum(row[1] for row in rows) != batch.group_samples:
            return []
        _, _, *columns = zip(*rows, strict=True)
        factors = []
        for term, count, every, divisors in zip(form.terms, counts, columns, columns[len(counts) :], strict=False):
            # Numbers that differ between members are the script's own weights, which `LossChecks` then verifies.
            is_weighted = term.is_counted and any(every) and len(set(divisors)) == 1
            factors.append(count * batch.group_samples / (sum(every) * batch.samples) if is_weighted else 1.0)
        return factors

    def _trains(self, form: LossForm) -> bool:
        """Whether a loss reaches the job's parameters. The script may train something of its own, such as a probe."""
        return reaches([each.term for each in form.terms], self._reducer.params)

    def _scale_terms(self, factors: Sequence[tuple[LossTerm, float]]) -> None:
        scaled = [(term, factor) for term, factor in factors if factor != 1]
        if scaled and reaches([term for term, _ in factors], self._reducer.params):
            self._handles += [term.scale_gradient(factor) for term, factor in scaled]

    def _read_counts(self, terms: Sequence[BatchTerm], batch: LocalBatch) -> list[float]:
        """Return what each term is a mean over, or the samples that stand for it. It waits for a count's device."""
        given = iter(read_together([each.count.reshape(()) for each in terms if each.count is not None]))
        counts = []
        for each in terms:
            if each.count is not None:
                count = float(next(given))
                counts.append(0.0 if each.is_divided and is_clamped(each.term, count) else count)
            else:
                counts.append(batch.samples if each.is_sum or each.is_plain_mean else float(each.num_elems))
        return counts


def _density(term: BatchTerm, count: float, batch: LocalBatch) -> float:
    """Return a term's count per sample. Without a loader the samples are unknown, and batches count as equal."""
    if count:
        return count / (batch.samples if batch.batch_id else max(1, term.num_elems))
    # If all targets are ignored, the gradient is zero and the optimizer steps. Any other division by 0 yields NaN.
    if not term.term.is_mean:
        return EMPTY_DENSITY if term.count is not None and bool(term.count) else 0.0  # the script has clamped it
    is_finite = not term.term.multipliers and (term.count is None or term.term.node._saved_weight is None)
    return EMPTY_DENSITY if is_finite else 0.0


def _inherited(earlier: _Reading | None) -> float:
    return earlier.density if earlier is not None and earlier.is_pooled and earlier.density > EMPTY_DENSITY else 1.0


def _is_pooled(batch: LocalBatch, earlier: _Reading | None) -> bool:
    return batch.micro is not None or (earlier is not None and earlier.is_pooled)


def _log_misfit(terms: Sequence[BatchTerm], counts: Sequence[float], weights: Sequence[float]) -> float:
    """Return `LossReport.misfit`. The terms get different coefficients, so that their errors do not cancel."""
    needed = [
        abs(count * (1 if term.is_plain_mean else term.divisor)) for term, count in zip(terms, counts, strict=True)
    ]
    if not (needed and all(needed) and all(weights)):
        return math.nan
    return sum(math.sqrt(at + 1) * math.log(each / weights[at]) for at, each in enumerate(needed))


def _joined(earlier: _Reading, reading: _Reading) -> _Reading:
    """Return the later of two readings of a gradient, with a report that covers both."""
    findings = Finding(int(earlier.report.findings) | int(reading.report.findings))
    is_same_loop = reading.micro is not None and reading.micro.shares_loop(earlier.micro)
    is_comparable = is_same_loop and earlier.micro != reading.micro and earlier.signature == reading.signature
    if is_comparable and misfit([earlier.report, reading.report]):
        findings |= Finding.MISFIT  # micro-batches must agree as the members of a group do
    report = reading.report._replace(
        kind=earlier.report.kind,
        is_weighted=earlier.report.is_weighted or reading.report.is_weighted,
        findings=findings,
        misfit=reading.report.misfit + (earlier.report.misfit if reading.micro is None else 0.0),
    )
    return reading._replace(report=report)
