"""Which batches count as a device's speed, and what a new shape costs."""

from __future__ import annotations

import pytest

from hpcps.worker.batch_times import ShapeCost

# batches as size, seconds and whether they compiled; indices of those that do not count; the cost in the end
CASES = {
    "steady": ([(8, 9.0, 0), (12, 1.5, 0), (8, 1.0, 0), (12, 1.5, 0), (40, 5.0, 0), (40, 5.0, 0)], [], 0.0),
    "static graphs": ([(8, 9.0, 1), (8, 1.0, 0), (16, 7.0, 1), (16, 2.0, 0)], [0, 2], 5.0),
    "dynamic graph": ([(8, 9.0, 1), (8, 1.0, 0), (16, 7.0, 1), (24, 3.0, 0), (24, 3.0, 0)], [0, 2, 3], 0.0),
    "autotuning": ([(8, 9.0, 0), (8, 1.0, 0), (6, 4.0, 0), (6, 1.0, 0), (4, 4.0, 0), (4, 1.0, 0)], [2, 4], 3.0),
    "one stall": ([(8, 9.0, 0), (8, 1.0, 0), (6, 4.0, 0), (6, 1.0, 0), (4, 1.0, 0), (4, 1.0, 0)], [2], 0.0),
    "preemption": ([(8, 0.01, 0), (8, 0.01, 0), (6, 0.08, 0), (6, 0.01, 0), (4, 0.08, 0), (4, 0.01, 0)], [], 0.0),
    "another reason to compile": ([(8, 1.0, 0), (8, 9.0, 1), (8, 1.0, 0)], [1], 0.0),
    "micro-batches": ([(0, 9.0, 1), (0, 1.0, 0), (0, 9.0, 0)], [0], 0.0),
}


@pytest.mark.parametrize(("batches", "dropped", "cost_s"), CASES.values(), ids=CASES)
def test_costs(batches: list[tuple[int, float, int]], dropped: list[int], cost_s: float) -> None:
    cost = ShapeCost()
    counted = [cost.record(size, seconds, has_compiled=bool(compiled)) for size, seconds, compiled in batches]
    assert [index for index, counts in enumerate(counted) if not counts] == dropped
    assert cost.cost_s == cost_s


def test_a_compiler_that_the_model_does_not_use_costs_nothing() -> None:
    cost = ShapeCost()
    cost.expect_compilation()
    assert cost.cost_s > 0
    cost.record(8, 1.0, has_compiled=False)
    cost.expect_compilation()
    assert cost.cost_s == 0
