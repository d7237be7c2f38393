"""What local steps cost in convergence, and the periods among which ``local_steps=auto`` chooses.

With local steps, each group steps its own optimizer and pushes the change of its parameters once per *period*. A longer
period needs less bandwidth, but the groups drift further apart, so a loss takes more steps to reach. `step_factor`
charges a constant for each doubling of the number of groups and of the period, which lets the cost model trade steps
against time. The constants come from a benchmark, and are not adapted to the model being trained.
"""

from __future__ import annotations

import math

__all__ = ["AUTO_PERIODS", "LEAST_AUTO_PERIOD", "step_factor"]

AUTO_PERIODS = (8, 16, 32, 64, 128)
"""Shorter periods save no steps, and leave groups less room for stalls."""
LEAST_AUTO_PERIOD = AUTO_PERIODS[0]
"""Up to this period, `step_factor` charges only for the number of groups."""

_PER_GROUP_DOUBLING = 0.17
"""Extra steps to a loss for each doubling of the number of groups, as a fraction of those of sync mode."""
_PER_PERIOD_DOUBLING = 0.05
"""The same for each doubling of the period beyond `LEAST_AUTO_PERIOD`."""


def step_factor(num_groups: int, period: int) -> float:
    """Return the steps that groups with local steps need to reach a loss, over those of sync mode.

    Source: measured, ``make bench ONLY=steps``.
    """
    if num_groups == 1:
        return 1.0
    num_doublings = max(0.0, math.log2(period / LEAST_AUTO_PERIOD))
    return 1 + _PER_GROUP_DOUBLING * math.log2(num_groups) + _PER_PERIOD_DOUBLING * num_doublings
