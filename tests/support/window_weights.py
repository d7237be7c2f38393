"""The total weight that an aggregation window must close with."""

from statistics import fmean

import pytest


def total_weight(headers):
    """For pushes with equal fractions of the batch: once steps are mixed, a push gets the mean nonzero weight."""
    weights = []
    clocks = set()
    for header in headers:
        clocks.add(header.clock)
        weights.append(
            fmean(filter(None, weights)) if len(clocks) > 1 and header.weight and any(weights) else header.weight
        )
    return sum(weights) if len(clocks) == 1 else pytest.approx(sum(weights), rel=1e-12)
