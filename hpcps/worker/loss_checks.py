"""Compares what the members of a group found out about their losses, and refuses weights that may be wrong.

Each member puts a `LossReport` into the step's summary, so all reach the same conclusions without a further collective.
"""

from __future__ import annotations

import enum
import functools
import math
import operator
from collections.abc import Sequence
from typing import NamedTuple

__all__ = ["NUM_SIZES", "REFUSALS", "Finding", "LossChecks", "LossReport", "misfit"]

NUM_SIZES = 4
"""The length of `LossReport.sizes`. Further terms share its entries."""
_MISFIT_FRAC = 1e-4
"""Relative error of a weight below which it counts as right; counts are rounded to float32."""
_NUM_EQUAL_COUNTS = 3
"""Steps with implausibly equal counts on all members after which a count is taken to be a global one."""


class Finding(enum.IntFlag):
    """A reason why the weight of a loss may be wrong."""

    OTHER_BATCH = enum.auto()
    UNKNOWN = enum.auto()
    BY_SIZE = enum.auto()
    TIMES_SAMPLES = enum.auto()
    DISAGREEMENT = enum.auto()
    GLOBAL_COUNT = enum.auto()
    MISFIT = enum.auto()
    ACCUMULATED = enum.auto()


_REMEDY = (
    'for a mean over the local samples, pass loss="mean" to DistributedOptimizer (or --loss mean); for a mean over'
    " anything else, such as tokens, call optimizer.set_batch_weight(count). For a sum, or a loss that has one,"
    ' pass loss="sum", write each mean as its sum over job.sum(count), and divide penalties on parameters by'
    " job.num_workers"
)
REFUSALS = {
    Finding.OTHER_BATCH: "local batch sizes differ, and the script may train on another batch than the loader's latest,"
    " as with a prefetcher or list(loader); fetch each batch after the previous optimizer.step(), or pass the"
    " prefetcher to BalancedBatchSampler.iterate. If every worker has samples in every batch,"
    " optimizer.set_batch_weight(len(x)) before backward works too",
    Finding.UNKNOWN: f"the graph of the loss does not show how it is reduced; {_REMEDY}",
    Finding.BY_SIZE: "the loss divides a sum by a number that fits the local batch of {samples:.0f}, and may be len(x)"
    ' or a constant; pass loss="mean" to DistributedOptimizer if it follows the batch, as in reduction="batchmean", or'
    ' loss="sum" if it is a constant',
    Finding.TIMES_SAMPLES: "a factor of the loss, or the number of its terms, equals the local batch size, and may make"
    f" it a sum; {_REMEDY}",
    Finding.DISAGREEMENT: "the workers' losses have different terms; compute each term on all of them, and one that"
    f" may have no targets as a masked sum over count.clamp(min=1). Or declare the loss: {_REMEDY}",
    Finding.GLOBAL_COUNT: f"the loss is divided by a tensor that is equal on all workers, unlike a count; {_REMEDY}",
    Finding.MISFIT: "the loss has a factor that differs between workers, a mean over a number of values that varies by"
    f" worker, or micro-batches with terms that need different weights; {_REMEDY}",
    Finding.ACCUMULATED: "several loops over micro-batches differ in their counted targets per sample, and add up;"
    " raise global_batch instead, or call optimizer.set_batch_weight(count) and do not divide the loss",
}
"""Why a step is refused. The first that applies is the most specific."""


class LossReport(NamedTuple):
    """One member's numbers about the losses of a step.

    Args:
        kind: how its first loss is reduced; 0 if it has inspected none.
        is_weighted: its weight was not its number of samples.
        findings: the bits of its own `Finding`.
        misfit: the logarithm of the weights that its losses need over the weights that they got; NaN if one has none.
            The group's gradient is exact if this is the same on all members.
        count_value: the tensor by which the script divided a sum; 0 if there is none.
        num_elems: elements of that sum.
        samples: the local batch size.
        unproven_elems: the sum of `LoaderUse.unproven_elems` over its backward passes.
        divisor: the product of the script's divisors of the plain means in its last loss.
        sizes: their elements, each times its divisor.
    """

    kind: float = 0.0
    is_weighted: float = 0.0
    findings: float = 0.0
    misfit: float = math.nan
    count_value: float = 0.0
    num_elems: float = 0.0
    samples: float = 0.0
    unproven_elems: float = 0.0
    divisor: float = 1.0
    sizes: Sequence[float] = (0.0,) * NUM_SIZES


def misfit(reports: Sequence[LossReport]) -> bool:
    """Whether losses need other weights than they got. A plain mean must follow the samples, or have a fixed size."""
    reports = [each for each in reports if math.isfinite(each.misfit)]
    if any(abs(each.misfit - reports[0].misfit) > _MISFIT_FRAC for each in reports):
        return True
    may_be_fixed = len({each.divisor for each in reports}) == 1
    for sizes in zip(*(each.sizes for each in reports), strict=True):
        if any(sizes) and not (may_be_fixed and len(set(sizes)) == 1):
            per_sample = [size / each.samples for size, each in zip(sizes, reports, strict=True)]
            if not math.isclose(min(per_sample), max(per_sample), rel_tol=_MISFIT_FRAC):
                return True
    return False


class LossChecks:
    """The checks of one job."""

    def __init__(self) -> None:
        self._num_equal_counts = 0
        self._has_local_counts = False
        self._divisors: set[float] = set()
        """The local batch sizes by which sums were divided. Two of them show that the divisor is no constant."""

    def decide(self, reports: Sequence[LossReport]) -> Finding:
        """Return the findings of a step, given the reports of all members."""
        found = Finding(functools.reduce(operator.or_, (int(each.findings) for each in reports)))
        unproven = {each.unproven_elems for each in reports} - {0.0}
        if len(unproven) > 1 or math.inf in unproven:
            found |= Finding.OTHER_BATCH
        reports = [each for each in reports if each.kind]
        for finding in (Finding.BY_SIZE, Finding.TIMES_SAMPLES):  # a constant may equal one member's batch size
            if finding in found and not all(int(each.findings) & finding for each in reports):
                found ^= finding
        if Finding.BY_SIZE in found:
            self._divisors |= {each.samples for each in reports}
            if len(self._divisors) > 1:
                found ^= Finding.BY_SIZE
        if len({each.kind for each in reports}) > 1 and any(each.is_weighted for each in reports):
            found |= Finding.DISAGREEMENT
        if self._is_count_global(reports):
            found |= Finding.GLOBAL_COUNT
        if misfit(reports):
            found |= Finding.MISFIT
        return found

    def _is_count_global(self, reports: Sequence[LossReport]) -> bool:
        """Whether the members have always divided by the same count, where local counts would hardly be equal."""
        if self._has_local_counts or len(reports) < 2 or not all(each.count_value for each in reports):
            return False
        if len({each.count_value for each in reports}) > 1:
            self._has_local_counts = True
        elif len({each.samples for each in reports}) > 1 or any(each.count_value > each.num_elems for each in reports):
            self._num_equal_counts += 1
        return self._num_equal_counts >= _NUM_EQUAL_COUNTS
