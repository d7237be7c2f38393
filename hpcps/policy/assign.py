"""Assigns the samples of a batch to the members of a group when samples differ in cost.

Longest processing time first: each sample, in order of decreasing cost, goes to the member that would finish it first.
All members compute the same assignment from the same costs. `partition` decides how many samples a group gets.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcps.policy.capacity import Floats, Ints

__all__ = ["Floats", "assign_samples"]


def assign_samples(
    costs: Floats, fixed_s: Sequence[float], unit_s: Sequence[float], *, caps: Sequence[int] = (), least: int = 1
) -> Ints:
    """Return the member of each sample, so that the slowest member finishes early.

    Without fixed costs, the makespan on m members is at most 2 - 2 / (m + 1) times the optimum. Large batches are
    balanced to within one sample. Ties in finish time go to the lower member index, ties in cost to the earlier sample.
    A sample takes 1.4 us for up to 256 members; heaps were no faster from 16 members on.

    Source: T. Gonzalez, O. H. Ibarra, S. Sahni, Bounds for LPT schedules on uniform processors, SIAM J. Comput. 6
        (1977).

    Args:
        costs: work of each sample, finite, 0 or more.
        fixed_s: each member's fixed time per step, 0 or more.
        unit_s: each member's time per unit of work, above 0.
        caps: each member's maximum number of samples, 0: no cap; empty: no caps. Together they hold the batch.
        least: if there are enough samples, every member gets this many, filled up with the cheapest ones.
    """
    free_slots = [cap or len(costs) for cap in caps or [0] * len(unit_s)]
    missing = [min(least, len(costs) // len(unit_s), slots) for slots in free_slots]
    num_spare = len(costs) - sum(missing)
    ends_s, units_s = np.array([fixed_s, unit_s], dtype=np.float64)  # a member that can take no more never ends
    members = np.empty(len(costs), dtype=np.int64)
    for sample in np.argsort(-costs, kind="stable").tolist():
        if not num_spare:
            ends_s[np.equal(missing, 0)] = np.inf
        finish_s = ends_s + units_s * costs[sample]
        members[sample] = member = int(finish_s.argmin())
        free_slots[member] -= 1
        ends_s[member] = finish_s[member] if free_slots[member] else np.inf
        num_spare -= not missing[member]
        missing[member] = max(0, missing[member] - 1)
    return members
