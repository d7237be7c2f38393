"""Decides from steps that run as under torchrun whether a script's micro-batches may run on any worker.

They may if each leaves nothing behind but its gradient (``leftovers.py``), and each loss depends only on its own batch
and on what all workers share (``flow.py``, ``constants.py``). Collectives between them must be gathers or reductions
that recur in every micro-batch and do not feed a loss.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from hpcps.ddp.micro.constants import Constant, Role
from hpcps.ddp.micro.flow import BatchFlow, Reading
from hpcps.ddp.micro.objections import Finding, Objection

__all__ = ["NUM_TRACED", "MicroBatchCheck", "late_objection"]

NUM_TRACED = 3
"""Micro-batches of a step whose operators are recorded."""
_STEPS_WITH_TOTALS = 8
"""A script that adds up its losses may reduce them every so many micro-batches, which the first steps need not show."""


class MicroBatchCheck:
    """One worker's evidence.

    Args:
        num_workers: scripts multiply their loss by it.
        is_first: no batch has been reassigned yet. It then takes a second step, the first with the optimizer's state
            and with DDP's final buckets.

    Attributes:
        flow: records the traced micro-batches.
        sites: where collectives are called inside micro-batches, each with the script's own file and line.
        finding: the weightiest so far.
        total_site: where the script adds up values of its micro-batches, if it is allowed to; else "".
    """

    def __init__(self, num_workers: int, *, is_first: bool = False) -> None:
        self.flow = BatchFlow()
        self.sites: dict[str, str] = {}
        self.finding: Finding | None = None
        self.total_site = ""
        self._readings: list[Reading] = []
        self._neutral = _neutral(num_workers)
        self._is_first = is_first
        self._num_steps = 0

    @property
    def objection(self) -> Objection | None:
        """That of the finding."""
        return None if self.finding is None else self.finding.objection

    @property
    def is_complete(self) -> bool:
        """Whether no further step is needed. A second one shows a coefficient that follows the gathered metrics."""
        num_steps = _STEPS_WITH_TOTALS if self._is_first and self.total_site else 1 + bool(self._is_first or self.sites)
        return self.finding is not None or self._num_steps >= num_steps

    @property
    def num_traced(self) -> int:
        """How many of the coming step's micro-batches must be traced."""
        return 1 if self._num_steps else NUM_TRACED

    @property
    def constants(self) -> list[Constant]:
        """What the losses are computed with, for `find_difference`."""
        required = self._steady_numbers() - self._neutral
        if self._readings:
            carried = [_with_inverses(each.carried) for each in self._readings]
            required -= carried[0].intersection(*carried)
        found = sorted({constant for reading in self._readings for constant in reading.constants})
        return [each._replace(is_required=each.role is Role.TENSOR or each.value in required) for each in found]

    def object(self, objection: Objection, where: str = "") -> None:
        """Record an objection, with the script's file and line."""
        order = list(Objection)
        if self.finding is None or order.index(objection) > order.index(self.finding.objection):
            self.finding = Finding(objection, where)

    def end_traced(self, *, is_last: bool) -> None:
        """Judge the micro-batch that `flow` has recorded."""
        reading = self.flow.read()
        self._readings.append(reading)
        sites = {
            Objection.NO_LOSS: "" if reading.loss_site is None else None,
            Objection.NOT_FROM_BATCH: None if reading.uses_batch else reading.loss_site,
            Objection.CARRIES: reading.loss_site if reading.uses_earlier else None,
            Objection.FETCHES: None if is_last else reading.fetch_site,
            Objection.UPDATES: None if is_last else reading.update_site,
            Objection.FEEDS: reading.gather_site,
        }
        for objection, site in sites.items():
            if site is not None:
                self.object(objection, site)

    def end_step(self, calls: Sequence[tuple[list[str], list[str]]]) -> None:
        """Judge a step by the sites of each micro-batch's collectives, before its first backward pass and after it.

        Those after the last micro-batch's backward pass are left out: there the workers meet again.
        """
        self._num_steps += len(calls) > 1  # a single micro-batch shows nothing about the next
        self._neutral |= _neutral(len(calls))
        *others, (last_before, _) = calls
        last_site = next(reversed(self.sites.values()), "")
        if others:
            before, after = others[0]
            is_regular = all(each == others[0] for each in others) and set(before) <= set(last_before)
            if not is_regular or (after and len(others) < 2):
                self.object(Objection.IRREGULAR, last_site)
        steady = self._steady_numbers()
        for reading in self._readings:
            unexplained = reading.numbers - steady - _with_inverses(reading.explained) - self._neutral
            if unexplained:
                uses = (each for each in reading.constants if each.value in unexplained)
                self.object(Objection.NUMBER, min(each.site for each in uses))
        if self.sites and not self._gathered_values_vary() and steady - self.flow.prior_numbers - self._neutral:
            self.object(Objection.FEEDS, last_site)

    def _steady_numbers(self) -> set[float]:
        return set.intersection(*(each.numbers for each in self._readings)) if self._readings else set()

    def _gathered_values_vary(self) -> bool:
        """Whether a number that stays the same is thereby shown not to come from a collective."""
        values = list(zip(*(each.gathered_values for each in self._readings), strict=False))
        return bool(values) and all(len(set(each)) > 1 for each in values)


def late_objection(reading: Reading, *, num_workers: int, num_accumulated: int) -> Objection | None:
    """Judge a micro-batch that was traced from a collective on, which the check has not seen."""
    unexplained = reading.numbers - _neutral(num_workers) - _neutral(num_accumulated)
    return Objection.FEEDS if reading.gather_site is not None or unexplained else None


def _neutral(count: int) -> set[float]:
    """Return the numbers with which a loop scales every loss."""
    return {0.0, 1.0, float(count), 1 / count}


def _with_inverses(numbers: Iterable[float]) -> set[float]:
    return {each for number in numbers for each in (number, 1 / (number or 1))}
