"""Decides from steps that run as under torchrun whether a script's micro-batches may run on any worker.

They may if each loss depends only on its own batch and on what all workers share. Collectives between them must be
gathers or reductions that recur in every micro-batch and do not feed a loss.
"""

from __future__ import annotations

import enum
import zlib
from collections.abc import Sequence

from hpcps.ddp.micro.flow import BatchFlow, Reading

__all__ = ["NUM_TRACED", "Objection", "Trial", "late_objection"]

NUM_TRACED = 3
"""Micro-batches of a step whose operators are recorded."""


class Objection(enum.Enum):
    """A reason to leave every worker its own micro-batches. Where workers differ, the last one is given."""

    NUMBER = "the loss uses a number that differs between micro-batches or workers, and does not come from the batch"
    NOT_FROM_BATCH = "the loss is not computed from the tensors of the batch"
    CARRIES = "the loss depends on an earlier micro-batch"
    FETCHES = "the script reads another batch inside a micro-batch"
    UPDATES = "parameters or learning rates change between the micro-batches of a step"
    UNEVEN = "the local batch sizes are already uneven"
    UNSENDABLE = "a batch cannot be sent"
    IRREGULAR = (
        "the script runs a collective between the micro-batches of a step that is not a gather or a sum in each of"
        " them; run it once per step"
    )
    FEEDS = "the result of a collective feeds the gradient, so all workers need the same number of micro-batches"
    SYNCS = "the gradients are not reduced exactly in the last micro-batch of each step"
    NO_LOSS = "no loss was seen; start the script with --ddp, or write weighted(loss).backward()"


class Trial:
    """One worker's evidence.

    Attributes:
        flow: records the traced micro-batches.
        sites: where the script calls collectives inside micro-batches.
        objection: the weightiest so far.
    """

    def __init__(self, num_workers: int) -> None:
        self.flow = BatchFlow()
        self.sites: set[str] = set()
        self.objection: Objection | None = None
        self._readings: list[Reading] = []
        self._neutral = _neutral(num_workers)
        self._num_steps = 0

    @property
    def is_complete(self) -> bool:
        """Whether no further step is needed. A second one shows a coefficient that follows the gathered metrics."""
        return self.objection is not None or self._num_steps > bool(self.sites)

    @property
    def num_traced(self) -> int:
        """How many of the coming step's micro-batches must be traced."""
        return 1 if self._num_steps else NUM_TRACED

    @property
    def digest(self) -> int:
        """A digest of the numbers that every loss uses. It must be the same on all workers."""
        return zlib.crc32(repr(sorted(self._constants() - self._neutral)).encode())

    def object(self, objection: Objection) -> None:
        """Record an objection."""
        found = [objection, self.objection or objection]
        self.objection = max(found, key=list(Objection).index)

    def end_traced(self, *, is_last: bool) -> None:
        """Judge the micro-batch that `flow` has recorded."""
        reading = self.flow.read()
        self._readings.append(reading)
        objections = {
            Objection.NO_LOSS: not reading.has_loss,
            Objection.NOT_FROM_BATCH: reading.has_loss and not reading.uses_batch,
            Objection.CARRIES: reading.uses_earlier,
            Objection.FETCHES: reading.has_fetched and not is_last,
            Objection.UPDATES: reading.updates_parameters and not is_last,
            Objection.FEEDS: reading.uses_gathered,
        }
        for objection, holds in objections.items():
            if holds:
                self.object(objection)

    def end_step(self, calls: Sequence[tuple[list[str], list[str]]]) -> None:
        """Judge a step by the sites of each micro-batch's collectives, before its first backward pass and after it.

        Those after the last micro-batch's backward pass are left out: there the workers meet again.
        """
        self._num_steps += len(calls) > 1  # a single micro-batch shows nothing about the next
        self._neutral |= _neutral(len(calls))
        *others, (last_before, _) = calls
        self.sites.update(site for before, after in calls for site in (*before, *after))
        if others:
            before, after = others[0]
            is_regular = all(each == others[0] for each in others) and set(before) <= set(last_before)
            if not is_regular or (after and len(others) < 2):
                self.object(Objection.IRREGULAR)
        constants = self._constants()
        for reading in self._readings:
            explained = reading.explained | {1 / each for each in reading.explained if each}
            if reading.numbers - constants - explained - self._neutral:
                self.object(Objection.NUMBER)
        if self.sites and not self._gathered_values_vary() and constants - self.flow.prior_numbers - self._neutral:
            self.object(Objection.FEEDS)

    def _constants(self) -> set[float]:
        return set.intersection(*(each.numbers for each in self._readings)) if self._readings else set()

    def _gathered_values_vary(self) -> bool:
        """Whether a number that stays the same is thereby shown not to come from a collective."""
        values = list(zip(*(each.gathered_values for each in self._readings), strict=False))
        return bool(values) and all(len(set(each)) > 1 for each in values)


def late_objection(reading: Reading, *, num_workers: int, num_accumulated: int) -> Objection | None:
    """Judge a micro-batch that was traced from a collective on, which the trial has not seen."""
    unexplained = reading.numbers - _neutral(num_workers) - _neutral(num_accumulated)
    return Objection.FEEDS if reading.uses_gathered or unexplained else None


def _neutral(count: int) -> set[float]:
    """Return the numbers with which a loop scales every loss."""
    return {0.0, 1.0, float(count), 1 / count}
