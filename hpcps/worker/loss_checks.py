"""Compares what the members of a group found out about their losses, and names the weights that are wrong.

Each member puts a `LossReport` into the step's summary, so all reach the same conclusions without a further collective.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from typing import NamedTuple

from hpcps.errors import DataError

__all__ = ["MISFIT_FRAC", "WARNINGS", "Finding", "LossChecks", "LossReport", "is_misfit"]

MISFIT_FRAC = 1e-4
"""Relative error of a weight below which it counts as right; counts are rounded to float32."""
_NUM_EQUAL_COUNTS = 3
"""Steps with implausibly equal counts on all members after which a count is taken to be a global one."""


class Finding(enum.IntFlag):
    """Something that the user must know about the weight of a loss."""

    UNKNOWN = enum.auto()
    TIMES_SAMPLES = enum.auto()
    MISFIT = enum.auto()
    ACCUMULATED = enum.auto()
    LATE = enum.auto()
    DISAGREEMENT = enum.auto()
    GLOBAL_COUNT = enum.auto()
    BY_SIZE = enum.auto()


_REMEDY = (
    'Pass loss="sum" to DistributedOptimizer (or --loss sum) if it is a sum or is normalized over all workers, or'
    ' loss="mean" if it is a mean over the local samples; for any other mean call optimizer.set_batch_weight(count)'
)
WARNINGS = {
    Finding.UNKNOWN: f"cannot tell how the loss is reduced over the batch, so it is weighted as a mean. {_REMEDY}",
    Finding.TIMES_SAMPLES: f"the loss is multiplied by the local batch size, but is weighted as a mean. {_REMEDY}",
    Finding.MISFIT: "the gradient differs from that of one process: the loss has terms that need different weights, a"
    f" factor of the script's own, or a mean over a number of values that varies by worker. {_REMEDY}",
    Finding.ACCUMULATED: "the batches of a step differ in their counted targets per sample, so the gradient is the mean"
    " over all targets of the step, whereas one process takes the mean of the batches' means; call"
    " optimizer.set_batch_weight(count) to choose the weights",
    Finding.LATE: "the loss has begun to ignore or weight targets, which the last step did not account for. From now on"
    " each backward pass waits for the device to count them; optimizer.set_batch_weight(count) avoids that",
    Finding.DISAGREEMENT: "the workers' losses are reduced in different ways, so this step's weights were wrong, and"
    f" from now on the loss is weighted as a mean. {_REMEDY}",
    Finding.GLOBAL_COUNT: "the loss is divided by a tensor that is equal on all workers, so it is not a local count,"
    f" and from now on the loss is weighted as a mean. {_REMEDY}",
}


class LossReport(NamedTuple):
    """One member's numbers about the losses of a step.

    Args:
        kind: how its first loss is reduced; 0 if it has inspected none.
        is_weighted: its weight was not its number of samples.
        findings: the bits of its own `Finding`.
        misfit: the logarithm of the weight that its last loss needs over the weight that it got; NaN if it has none.
            The group's gradient is exact if this is the same on all members.
        count_value: the tensor by which the script divided a sum; 0 if there is none.
        num_elems: elements of that sum.
        samples: the local batch size.
        held_misfit: its ``misfit`` with the weight of `LoaderUse.held_size`; NaN if the loss cannot be of that batch.
        size_misfit: the sum of `LoaderUse.size_misfit` over its losses.
    """

    kind: float = 0.0
    is_weighted: float = 0.0
    findings: float = 0.0
    misfit: float = math.nan
    count_value: float = 0.0
    num_elems: float = 0.0
    samples: float = 0.0
    held_misfit: float = math.nan
    size_misfit: float = math.nan


def is_misfit(misfits: Sequence[float], *, of_all: bool = False) -> bool | None:
    """Whether the members' misfits differ; None unless two of them have one, or with ``of_all`` every member."""
    known = [each for each in misfits if math.isfinite(each)]
    return max(known) - min(known) > MISFIT_FRAC if len(known) >= max(2, of_all * len(misfits)) else None


class LossChecks:
    """The checks of one job.

    Attributes:
        is_trusted: the graph of the loss may decide its weight. Once False, it stays False.
    """

    def __init__(self) -> None:
        self.is_trusted = True
        self._found = Finding(0)
        self._num_equal_counts = 0
        self._has_local_counts = False
        self._divisors: set[float] = set()
        """The local batch sizes by which sums were divided. Two of them show that the divisor is no constant."""

    def decide(self, reports: Sequence[LossReport]) -> list[Finding]:
        """Return the findings of a step that no earlier step had, given the reports of all members.

        Raises:
            DataError: the loss may be a mean or a scaled sum, which need different weights.
        """
        reports = [each for each in reports if each.kind]
        own = [Finding(int(each.findings)) for each in reports]
        found = Finding(0)
        for each in own:
            found |= each & ~Finding.BY_SIZE
        if own and all(Finding.BY_SIZE in each for each in own):
            self._divisors |= {each.samples for each in reports}
        if len(self._divisors) == 1:
            raise DataError(
                "cannot weight the loss: it divides a sum by a number that fits the local batch of"
                f' {min(self._divisors):.0f}, and may be len(x) or a constant; pass loss="mean" to DistributedOptimizer'
                ' if it follows the batch, as in reduction="batchmean", or loss="sum" if it is a constant'
            )
        if not all(Finding.TIMES_SAMPLES in each for each in own):  # a constant may equal one member's batch size
            found &= ~Finding.TIMES_SAMPLES
        if len({each.kind for each in reports}) > 1 and any(each.is_weighted for each in reports):
            found = Finding.DISAGREEMENT
            self.is_trusted = False
        elif self._is_count_global(reports):
            found = Finding.GLOBAL_COUNT
            self.is_trusted = False
        elif is_misfit([each.misfit for each in reports]):
            found |= Finding.MISFIT
        if (found | self._found) & (Finding.UNKNOWN | Finding.TIMES_SAMPLES):  # their warnings have the same remedy
            found &= ~Finding.MISFIT
        new = found & ~self._found
        self._found = found | self._found
        return [each for each in Finding if each in new]

    def _is_count_global(self, reports: Sequence[LossReport]) -> bool:
        """Whether the members have always divided by the same count, where local counts would hardly be equal."""
        if self._has_local_counts or len(reports) < 2 or not all(each.count_value for each in reports):
            return False
        if len({each.count_value for each in reports}) > 1:
            self._has_local_counts = True
        elif len({each.samples for each in reports}) > 1 or any(each.count_value > each.num_elems for each in reports):
            self._num_equal_counts += 1
        return self._num_equal_counts >= _NUM_EQUAL_COUNTS
