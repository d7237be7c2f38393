"""How much a group's gradient counts among those of all groups.

Servers move a shard by the weighted mean of a window's pushes, times the sum of their fractions of the global batch.

A push has one fraction, but the batches that it accumulates may have several, as when the last one is short. So each
batch's gradient is multiplied by its fraction over a *base*, which is the fraction of what it adds to. The reduction
then converts the sum from that base to the push's fraction. With equal fractions, both factors are exactly 1.
All members need the same base, so it lasts until the reduction, even if one of them discards a batch.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import compress
from typing import NamedTuple

from hpcps.worker.context import WorkerContext
from hpcps.worker.step_state import GroupSum

__all__ = ["StepShare"]


class _Batches(NamedTuple):
    """The batches in one member's gradient.

    Attributes:
        num_samples: the samples of all groups. Outside a loader, each worker counts as one.
        frac: the group's fraction of them.
        base_frac: the base; 0 until the group has a sample, and if the script sets the weights.
        is_continued: the first of them were reduced earlier.
    """

    num_samples: float = 0.0
    frac: float = 0.0
    base_frac: float = 0.0
    is_continued: float = False


class StepShare:
    """Follows the gradient in progress. The attributes describe the last reduced one, equally on all members.

    Attributes:
        frac: the group's fraction of all global batches that the gradient has accumulated.
        base_frac: its base, to which the divisors of `StepState.last` refer.
        weight: its weight among the gradients of the same step.
        num_samples: the samples of all groups in that step.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.frac = 1.0
        self.base_frac = 1.0
        self.weight = 0.0
        self.num_samples = 1
        self._worker = worker
        self._own = _Batches()
        self._reduced = _Batches()
        """Those of the last reduction to which a member contributed."""
        self._members: tuple[int, ...] = ()
        """The group of that reduction."""
        self._is_mean = False

    def start(self, *, carries: bool) -> None:
        """Begin a gradient; ``carries`` means that it adds to the last reduced one."""
        self._own = self._kept() if carries else _Batches(base_frac=self._own.base_frac)

    def skip_batch(self) -> None:
        """Take the base from the current batch, although it has no gradient."""
        self._own = self._own._replace(base_frac=self._own.base_frac or self._batch_frac)

    def leave_group(self) -> None:
        """Forget the old group's base."""
        self._own = _Batches()

    @property
    def divisor(self) -> float:
        """Converts the gradient in progress from its base to its fraction."""
        return self._own.frac / self._own.base_frac if self._own.frac and self._own.base_frac else 1.0

    def factor(self) -> float:
        """Return the factor for the current batch's gradient."""
        return self._batch_frac / self._own.base_frac if self._own.base_frac else 1.0

    def add_batch(self, *, is_custom: bool, is_assigned: bool) -> None:
        """Count the current batch. A mean by custom weights needs no `factor`, and an assigned gradient gets none."""
        own = _Batches() if is_assigned and not self._own.num_samples else self._own
        total = own.num_samples + self._batch_samples
        frac = self._batch_frac
        self._own = own._replace(
            num_samples=total,
            frac=frac + (own.frac - frac) * (own.num_samples / max(1, total)),
            base_frac=0.0 if is_custom else own.base_frac or frac,
        )

    def facts(self) -> list[float]:
        """Return this member's numbers for the summary."""
        return [*self._own]

    def note_reduction(self, summed: GroupSum) -> GroupSum:
        """Update the attributes, and return the summary with divisors that convert the sum to `frac`."""
        self._own = _Batches()
        num_new = self._worker.batch.num_unreduced
        self._worker.batch.num_unreduced = 0
        rows = [_Batches(*row) for row in compress(summed.facts["batches"].tolist(), summed.computed)]
        batches = max(rows, key=lambda each: each.num_samples, default=_Batches(frac=self._worker.batch_frac))
        if rows:
            self._reduced = batches
            self._members = self._worker.client.group.workers
            # A script may step twice in one batch, or without any.
            total = self.num_samples + num_new if batches.is_continued else num_new or self._batch_samples
            self.num_samples = max(1, total)
        self.weight = summed.step_weight
        if not self.weight:  # the other groups' mean can stand in for this group's, but their sum cannot
            self.frac = batches.frac if self._is_mean else 0.0
            return summed
        self._is_mean = not summed.is_sum
        self.frac = batches.frac
        self.base_frac = batches.base_frac or self.frac
        if summed.is_sum and 0 < self.frac < 1:  # it is divided by the fraction
            self.weight = self.frac * self.num_samples
        if self.frac == self.base_frac:
            return summed
        ratio = self.frac / self.base_frac
        return replace(summed, divisor=summed.divisor * ratio)

    def kept_weight(self, weight: float) -> float:
        """Return this group's part of the weight of an unapplied gradient, which another group may have reduced."""
        return weight * (self._kept().frac / self._reduced.frac) if self._reduced.frac else weight

    def _kept(self) -> _Batches:
        """After a regrouping, the members' reduced gradients stand for the new group's part of their batches."""
        is_regrouped = self._members != self._worker.client.group.workers
        frac = self._batch_frac if is_regrouped else self._reduced.frac
        return self._reduced._replace(frac=frac, base_frac=frac or self._own.base_frac, is_continued=True)

    @property
    def _batch_frac(self) -> float:
        worker = self._worker
        return len(worker.client.group.workers) / worker.num_workers if worker.batch.is_stale else worker.batch_frac

    @property
    def _batch_samples(self) -> int:
        assignment = self._worker.batch.assignment
        return self._worker.num_workers if assignment is None else assignment.batch_count
