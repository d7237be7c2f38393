"""The loss's part of the workers' agreement: whether uneven batches are safe, and the weight of each backward pass.

    read       the parts of the loss, each with the rule that a check has shown (``torch/loss/initial_check.py``)
    columns    this worker's numbers for the agreement
    verdict    from all workers' numbers: may batches be split?
    apply      from those numbers: scale the gradient of each part (``weights.py``)

In a steady run the weights are predicted (``prediction.py``), and `LossWeighting.verify` follows backward.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from hpcps.core.events import BY_COUNT
from hpcps.ddp.data.loaders import Match, Status
from hpcps.ddp.loss import weights
from hpcps.ddp.loss.gathers import refusal
from hpcps.ddp.loss.inspection import first_tensor
from hpcps.ddp.loss.late_changes import LateChanges
from hpcps.ddp.loss.prediction import Prediction
from hpcps.ddp.loss.weights import FACTS, NUM_FACTS, Floats, Part, PartMatching, Weight
from hpcps.ddp.notices import Notices
from hpcps.errors import DataError
from hpcps.torch.intercept.patches import watch_exports
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.loss.counts import Count
from hpcps.torch.loss.graph import LossTerm, TermKind, read_terms
from hpcps.torch.loss.initial_check import LossCheck, Objection
from hpcps.torch.loss.python_numbers import local_number
from hpcps.torch.trace.blind_spots import BlindSpot
from hpcps.torch.trace.loss_trace import note_export
from hpcps.torch.trace.op_trace import untraced
from hpcps.torch.trace.padding_check import ObservedBatch
from hpcps.worker.columns import RowFormat, Rows
from hpcps.worker.context import WorkerContext

__all__ = ["NUM_COLUMNS", "LossReading", "LossWeighting", "Verdict"]

_NUM_INLINE = 4
"""Parts whose facts fit into the agreement; more need a second collective."""
_ROW = RowFormat(
    "has_passed",
    "in_doubt",
    "objection",
    "is_late",
    "has_pinned",
    "has_read",
    "numbers",
    "late_numbers",
    "has_notices",
    "num_parts",
    facts=_NUM_INLINE * NUM_FACTS,
)
NUM_COLUMNS = _ROW.width
_OBJECTIONS = (None, *Objection)


class Verdict(NamedTuple):
    """Whether all workers' losses are shown to allow uneven batches, or else the reason against them, once known."""

    is_safe: bool
    reason: str


@dataclass(slots=True)
class LossReading:
    """The loss of one backward pass.

    Attributes:
        is_predicted: its weights need no agreement before backward.
    """

    batch: Match
    is_predicted: bool
    parts: list[Part] = field(default_factory=list)
    facts: list[float] = field(default_factory=list)


class LossWeighting:
    """The loss weights of one worker.

    Args:
        worker: this worker.
        notices: what the user is told.
        discount: receives the time that the analysis has added to a batch.

    Attributes:
        late: the watches between two checks.
    """

    def __init__(self, worker: WorkerContext, *, notices: Notices, discount: Callable[[float], None]) -> None:
        self._worker = worker
        self._notices = notices
        self._setting = worker.config.loss
        self.check = LossCheck(worker.num_workers, checks_terms=self._setting == "auto", discount=discount)
        self.late = LateChanges(self.check, notices)
        self._checked_loader: Callable[[], object] = lambda: None
        self._observed: ObservedBatch | None = None
        self._checked_weights = weights.describe([])
        """How the check's last loss was weighted. After a long check the next one is predicted, and has no parts."""
        self._has_objected = False
        self._gather_name = ""
        self._backward_site = ""
        self.note_new_model()

    def note_new_model(self) -> None:
        """Learn the weights again, because another model may have another loss."""
        self.prediction = Prediction()
        self._matching = PartMatching()
        self._own_multipliers: set[int] = set()
        self._counted: set[int] = set()
        """Sums whose divisor has turned out to be a local count; a trace does not show that of a Python number."""
        self._verified = b""
        """What the last predicted weights were checked against; a steady run repeats it in every step."""

    def begin_forward(self, inputs: object, batch: Match | None) -> None:
        """Run before a training forward pass; ``batch`` is None if its loss will not be read."""
        if batch is None:
            self.check.stop()
            self.late.begin_forward(inputs, None)
            return
        loader = batch.source.loader if batch.source is not None else None
        if loader is not None and loader is not self._checked_loader():
            self._checked_loader = weakref.ref(loader)
            watch_exports(note_export)
            if not batch.is_uneven and loader.status is Status.UNDECIDED:  # the next phase may have another loss
                self.check.restart()
                self.late.restart()
                self.note_new_model()
        self._observed = None
        if loader is not None and loader.status is Status.UNDECIDED:
            self._observed = loader.observe(inputs, batch)
        self.check.begin_forward(inputs, batch, node_counts=loader.node_counts if loader is not None else ())
        self.late.begin_forward(inputs, batch)
        if batch.is_uneven and batch.is_new:
            self.check.unverified.note_input(first_tensor(inputs), self._worker.metrics.num_steps)
        self._say_unverified(batch)

    def expect(self, size: int, size_ratio: float) -> None:
        """Run when an uneven batch is drawn."""
        self.check.expect(size, size_ratio)
        self.late.expect()

    def end_forward(self, outputs: object) -> None:
        """Run after any forward pass."""
        self.check.end_forward(outputs)
        self.late.end_forward()

    def after_uneven_gather(self, parts: Sequence[torch.Tensor], *, name: str, has_new_batch: bool) -> None:
        """Run after a gather of tensors whose lengths differ; see `LossCheck.after_uneven_gather`."""
        self._gather_name = name
        self.check.after_uneven_gather(parts, has_new_batch=has_new_batch)
        self.late.after_uneven_gather(parts)

    def read(
        self, losses: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None], batch: Match
    ) -> LossReading:
        """Run before a backward pass from these losses, which starts with these gradients."""
        self.check.end_gathers(losses, batch)
        self.late.pause()
        if self._observed is not None:
            with untraced():
                self._observed.watch(losses)
        is_predicted = self.prediction.is_used(is_uneven=batch.is_uneven) and not batch.needs_sizes
        reading = LossReading(batch, is_predicted=is_predicted)
        # After skipped batches, a worker whose size the partition keeps may take an uneven batch for an earlier one.
        may_be_uneven = batch.is_uneven or (batch.source is not None and batch.source.order != 0)
        if reading.is_predicted and not (may_be_uneven or self.check.is_running):
            self.late.read(losses, (), batch)
            return reading  # the gradient is torchrun's as it stands
        self._backward_site = script_site()
        with untraced():
            reading.parts = self._read_parts(losses, gradients, batch)
            self.late.read(losses, reading.parts, batch)
            if not self.check.has_passed and self._setting == "auto":
                self._checked_weights = weights.describe(reading.parts)
            # Only with a single sample can a clamped count pass for one that follows the batch size.
            if not reading.is_predicted or batch.size == 1:
                reading.facts = weights.facts_of(reading.parts, num_samples=batch.size, has_graph=True)
        return reading

    def columns(self, loss: LossReading) -> list[float]:
        """Return this worker's `NUM_COLUMNS` numbers for the agreement."""
        check = self.check
        if loss.parts and not loss.facts:  # after backward
            with untraced():
                loss.facts = weights.facts_of(loss.parts, num_samples=loss.batch.size, has_graph=False)
        return _ROW.pack(
            has_passed=check.has_passed,
            in_doubt=check.is_in_doubt,
            objection=_OBJECTIONS.index(check.objection),
            is_late=check.has_split_wrongly,
            has_pinned=check.has_pinned,
            has_read=check.has_read_statistic,
            numbers=check.numbers_digest,
            late_numbers=self.late.numbers_digest,
            has_notices=bool(self._notices.unshared),
            num_parts=len(loss.parts),
            facts=loss.facts[: _NUM_INLINE * NUM_FACTS],
        )

    def verdict(self, columns: Floats) -> Verdict:
        """Judge all workers' `columns`. Collective over the workers."""
        rows = _ROW.unpack(columns)
        objection = _OBJECTIONS[int(rows["objection"].max())]
        digests = rows["numbers"]
        if rows["has_notices"].any():
            self._notices.exchange()
        if objection is None and self.late.compare_numbers(rows["late_numbers"], self._rows):
            objection = Objection.LATE_NUMBER
        self._has_objected = objection is not None
        if objection is not None:
            return Verdict(False, objection.describe(self._site(objection)))
        may_be_local = rows["has_read"].any() and digests.all()
        place = None
        if may_be_local or (digests.all() and np.ptp(digests)):
            place = local_number(self._rows(self.check.used_numbers.row()).tolist())
        if place is not None:
            site = self.check.used_numbers.sites.get(place, self._backward_site)
            if may_be_local:
                return Verdict(False, Objection.NUMBER.describe(site))
            self.check.unverified.add(BlindSpot.NUMBER, site)
        # A number that is computed from a statistic differs between workers only if that statistic does.
        statistics = self._rows(self.check.statistics_digests).T if may_be_local else ()
        equal = [index for index, each in enumerate(statistics) if each[0] and not np.ptp(each)]
        if equal and not self.check.compare_further():
            self.check.doubt_statistics(equal)
            self.late.watch_numbers()
        return Verdict(bool(rows["has_passed"].all()), "")

    def apply(
        self, loss: LossReading, columns: Floats, *, samples: Floats, size_ratios: Floats
    ) -> list[RemovableHandle]:
        """Weight the coming backward pass, and return the hooks that do it. Collective over the workers.

        Raises:
            DataError: the batch is uneven, and its loss does not allow that.
        """
        found = self._weigh(loss, _ROW.unpack(columns), samples=samples, size_ratios=size_ratios)
        return _scale([(part, float(weight.factors[self._worker.worker_index])) for part, weight in found])

    def apply_predicted(self, loss: LossReading) -> list[RemovableHandle]:
        """Like `apply`, without the other workers."""
        return _scale([(part, self.prediction.factor(part, size_ratio=loss.batch.size_ratio)) for part in loss.parts])

    def verify(self, loss: LossReading, columns: Floats, *, samples: Floats, size_ratios: Floats) -> None:
        """Check predicted weights after backward. Collective over the workers.

        Raises:
            DataError: as for `apply`.
        """
        rows = _ROW.unpack(columns)
        inputs = samples.tobytes() + size_ratios.tobytes() + columns.tobytes()
        if not loss.batch.is_uneven or (inputs == self._verified and rows["num_parts"].max() <= _NUM_INLINE):
            return
        self._verified = inputs
        found = self._weigh(loss, rows, samples=samples, size_ratios=size_ratios)
        used = [(self.prediction.factor(part, size_ratio=loss.batch.size_ratio), weight) for part, weight in found]
        index = self._worker.worker_index
        if any(not weights.is_close(np.array(factor), weight.factors[index]) for factor, weight in used):
            self._notices.warn(
                "the reduction of the loss has changed, for example by its first ignored target; one batch was weighted"
                " like the earlier ones (with several groups, up to 32), and from now on the workers compare their"
                " losses before each backward pass"
            )

    def describe(self, loss: LossReading) -> str:
        """Say how a loss is weighted."""
        given = {"mean": "by samples (--loss mean)", "sum": "none (--loss sum)"}
        return given.get(self._setting) or (weights.describe(loss.parts) if loss.parts else self._checked_weights)

    def close(self) -> None:
        """End a running check."""
        self.check.stop()
        self.late.close()

    def last_verdict(self, column: Floats) -> None:
        """Report a change after the latest `verdict`, which several groups ask for only now and then.

        Collective over the workers, whose scripts have all ended.
        """
        self.late.compare_numbers(column, self._rows)
        objection = self.check.objection
        if objection in (Objection.LATE_GATHER, Objection.LATE_NUMBER) and not self._has_objected:
            self._notices.warn(objection.describe(self._site(objection)), is_local=True)

    def _read_parts(
        self, losses: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None], batch: Match
    ) -> list[Part]:
        if self._setting != "auto":
            self.check.rules(losses, (), batch)
            whole = [LossTerm(kind=TermKind.UNKNOWN, node=loss.grad_fn) for loss in losses if loss.grad_fn is not None]
            return [Part(1, Count.SAMPLES, whole)] if whole and self._setting == "mean" else []
        given = itertools.zip_longest(losses, gradients)
        terms = [term for loss, gradient in given for term in read_terms(loss, gradient) if not term.is_zero]
        parts = _parts(terms, self.check.rules(losses, terms, batch))
        parts = [_over_items(each, self.check.num_items) if each.count is Count.ITEMS else each for each in parts]
        counted = self._counted
        return [
            replace(each, count=Count.DIVISOR, is_python_count=True) if each.key in counted else each for each in parts
        ]

    def _weigh(
        self, loss: LossReading, rows: Rows, *, samples: Floats, size_ratios: Floats
    ) -> list[tuple[Part, Weight]]:
        self._refuse_if_too_late(rows, size_ratios=size_ratios)
        if (rows["in_doubt"].any() or rows["objection"].any()) and not loss.batch.is_uneven:
            return []  # as under torchrun
        table = self._matching.unify(self._all_facts(loss, rows))
        found = []
        for part, key in zip(loss.parts, table["key"][self._worker.worker_index], strict=False):
            is_part = table["key"] == key
            facts = FACTS.unpack(np.where(is_part[:, :, None], table[:, :, None].view(np.float64), 0.0).sum(axis=1))
            if weights.has_own_multiplier(facts, samples=samples):
                self._own_multipliers.add(part.key)
            weight = weights.weigh(part, facts, samples=samples, keeps_multiplier=part.key in self._own_multipliers)
            if part.count is Count.NOTHING and weight.is_by_count and weight.is_known:
                self._counted.add(part.key)
            found.append((part, weight))
        have_other_parts = np.ptp(table["key"], axis=0).any()
        if have_other_parts or self._own_multipliers:
            self.check.unverified.note_other_loss()
        self._say_unverified(loss.batch)
        if have_other_parts:
            self.prediction.has_failed = True
        else:
            self.prediction.note(found, samples=samples, size_ratios=size_ratios, is_uneven=loss.batch.is_uneven)
        # Workers that reduce the same loss in different ways would weight it as two losses.
        is_matched = rows["has_passed"].all() or weights.have_common_part(table)
        if not (is_matched and all(weight.is_known for _, weight in found)):
            if loss.batch.is_uneven:
                raise self._too_late(Objection.UNKNOWN)
            self.check.add_objection(Objection.UNKNOWN)
            return []
        self._explain(found)
        return found

    def _say_unverified(self, batch: Match) -> None:
        if batch.is_uneven and self._setting == "auto":
            for claim in self.check.unverified.take(self._worker.metrics.num_steps):
                self._notices.say_unverified(claim)

    def _rows(self, row: Sequence[float]) -> Floats:
        """Return every worker's row, padded with zeros. Collective over the workers."""
        return self._gather(row, width=max(1, int(self._gather([len(row)], width=1).max())))

    def _gather(self, row: Sequence[float], *, width: int) -> Floats:
        padded = [*row, *[0.0] * (width - len(row))]
        with self._worker.metrics.waiting():
            return self._worker.client.gather(padded, "the other workers to reach backward")

    def _refuse_if_too_late(self, rows: Rows, *, size_ratios: Floats) -> None:
        is_late = rows["is_late"] > 0
        objection = _OBJECTIONS[int(rows["objection"][is_late].max(initial=0))]
        if objection is Objection.GATHER:
            reason = f"a loss that is computed from them assumes equal sizes (at {self._site(objection)})"
            raise refusal(self._gather_name or "all_gather", reason)
        if objection is not None:
            raise self._too_late(objection)
        has_pinned = rows["has_pinned"] > 0
        if has_pinned.any() and not has_pinned[size_ratios != 1].all():  # some worker has used the number as it was
            raise self._too_late(Objection.FOLLOWS)

    def _site(self, objection: Objection) -> str:
        """Return the script's line of an objection that this worker has raised; else that of the backward pass."""
        return (self.check.site if self.check.objection is objection else "") or self._backward_site

    def _too_late(self, objection: Objection) -> DataError:
        return DataError(
            "cannot weight the loss of a resized batch, which behaves unlike that of the first batches: "
            f"{objection.describe(self._site(objection))}. Pass --heterogeneous off to keep equal batch sizes"
        )

    def _all_facts(self, loss: LossReading, rows: Rows) -> Rows:
        """Return the facts of all parts, shape [workers, parts]. Collective if there are many parts."""
        width = int(rows["num_parts"].max()) * NUM_FACTS
        table = self._gather(loss.facts, width=width) if width > _NUM_INLINE * NUM_FACTS else rows["facts"][:, :width]
        return FACTS.unpack(table.reshape(len(rows), width // NUM_FACTS, NUM_FACTS))

    def _explain(self, found: Sequence[tuple[Part, Weight]]) -> None:
        if self.check.reorders_inputs:
            self._notices.say("results are not identical to torchrun's: the script mixes the samples of a local batch")
        if self.check.has_batch_norm:
            self._notices.say_differs("BatchNorm")
        if any(weight.is_by_count for _, weight in found):
            self._notices.warn(
                "the loss is a mean over a count that differs between samples (tokens or class weights), and is"
                " weighted by that count. This equals one process on the global batch; torchrun averages the means of"
                " the ranks, which is slightly different",
                key=BY_COUNT,
            )


def _parts(terms: Sequence[LossTerm], rules: Sequence[tuple[int, Count]]) -> list[Part]:
    """Number terms with the same operations, and merge penalties: a script may have one for each parameter."""
    parts: list[Part] = []
    occurrences: dict[int, int] = {}
    for term, (key, count) in zip(terms, rules, strict=True):
        last = parts[-1].terms[0] if parts else None
        is_penalty = last is not None and last.kind is term.kind is TermKind.PARAMETERS
        if last is not None and is_penalty and last.multipliers is term.multipliers and last.divisors is term.divisors:
            parts[-1].terms.append(term)
            continue
        occurrences[key] = occurrences.get(key, 0) + 1
        parts.append(Part(key + (occurrences[key] << 32), count, [term]))
    return parts


def _over_items(part: Part, num_items: torch.Tensor | int | None) -> Part:
    """Show the divisor that compiled code hides, so that the workers compare it like any other."""
    if num_items is None:
        return replace(part, count=Count.SAMPLES)
    (term,) = part.terms
    return Part(part.key, Count.NOTHING, [replace(term, divisors=(*term.divisors, num_items))])


def _scale(factors: Sequence[tuple[Part, float]]) -> list[RemovableHandle]:
    return [term.scale_gradient(factor) for part, factor in factors if factor != 1.0 for term in part.terms]
