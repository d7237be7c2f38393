"""Sync levels of the divergence monitor: each case lists the loss per poll and the expected level changes."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest

from hpcps.core.config import DivergenceConfig
from hpcps.policy.divergence import DivergenceDecision, DivergenceFacts, DivergencePolicy, DivergenceState

CONFIG = DivergenceConfig(loss_rise_frac=0.1, min_agreement=-0.2, hold_steps=50)
STEP = 10
"""Steps per poll."""
FLAT = [1.0, 1.01] * 10
"""Twenty polls with a change of 0.01 each: a drift is a rise by 0.1, an explosion by 1."""


def run_polls(
    losses: Sequence[float | None],
    *,
    agreements: Sequence[float | None] = (),
    config: DivergenceConfig = CONFIG,
    mode: str = "async",
    num_groups: int = 4,
) -> tuple[list[tuple[int, int]], DivergenceDecision]:
    """Poll the monitor; returns (number of the poll, new level) of every change, and the last decision."""
    policy, memory, changes = DivergencePolicy(config), DivergenceState(), []
    decision = DivergenceDecision(level=0, state=memory, reason="")
    for number, loss in enumerate(losses):
        agreement = agreements[number] if agreements else None
        facts = DivergenceFacts(
            mode=mode, num_groups=num_groups, step=STEP * (number + 1), loss=loss, agreement=agreement, staleness=2.5
        )
        decision = policy.decide(facts, memory)
        assert decision.reason
        assert decision.level == decision.state.level or mode == "sync" or not config.enabled
        if decision.level != memory.level:
            changes.append((number, decision.level))
        memory = decision.state
    return changes, decision


# losses, and the changes of level: a poll's number and the level from then on
STORIES: dict[str, tuple[list[float | None], list[tuple[int, int]]]] = {
    "nothing logged": ([None] * 50, []),
    "noise": (FLAT * 3, []),
    "a fall": ([2.0 * 0.9**poll + 0.1 for poll in range(80)], []),
    "one wild look": ([*FLAT, 50.0, *FLAT], []),
    # five polls make the median, which passes the bound with the third of them, and must be there twice
    "a rise": ([*FLAT, *[1.2] * 20], [(23, 1), (28, 2), (33, 3)]),
    "too little of a rise": ([*FLAT, *[1.08] * 20], []),
    # before `hold_steps` steps and five polls nothing is a drift
    "a rise at the start": ([1.0 + 0.1 * poll for poll in range(7)], [(5, 1)]),
    "an explosion": ([*FLAT, 2.5, 9.0, 30.0], [(21, 3)]),
    "an explosion from the start": ([1.0, 20.0, 400.0, 8000.0], [(2, 3)]),
    "no explosion at the start": ([1.0, 9.0, 9.0, 2.0, 1.0, 1.0, 1.0], []),
    "an explosion at level 1": ([*FLAT, *[1.2] * 4, 9.0, 40.0], [(23, 1), (25, 3)]),
    "not finite": ([*FLAT, math.inf], [(20, 3)]),
    "not a number, and never again one": ([1.0, *[math.nan] * 60], [(1, 3)]),
    # back at the old loss, as the median sees with the third such poll: a level down after five more each, for good
    "cured": ([*FLAT, *[1.2] * 4, *FLAT, *FLAT], [(23, 1), (30, 0)]),
    # calm is within half of the bound
    "hardly cured": ([*FLAT, *[1.2] * 4, *[1.07] * 12], [(23, 1)]),
    "cured by sync": ([*FLAT, 2.5, 9.0, *FLAT, *FLAT], [(21, 3), (26, 2), (31, 1), (36, 0)]),
    "a new best": ([*FLAT, 2.5, 9.0, *[0.9 - 0.01 * k for k in range(20)]], [(21, 3), (26, 2), (31, 1), (36, 0)]),
    # sync does not help in 4 x 50 steps: the loss is accepted as the new baseline
    "another task": ([*FLAT, *[5.0, 5.01] * 40], [(21, 3), (46, 2), (51, 1), (56, 0)]),
}  # fmt: skip


@pytest.mark.parametrize("name", STORIES)
def test_level_changes_for_each_loss_curve(name: str) -> None:
    losses, expected = STORIES[name]
    changes, _ = run_polls(losses)
    assert changes == expected


def test_a_level_that_was_left_too_early_is_held_twice_as_long() -> None:
    bad, good = [1.2] * 4, [1.0, 1.01] * 4
    changes, decision = run_polls([*FLAT, *bad, *good, *bad, *good, *good, *good])
    ups = [number for number, level in changes if level == 1]
    downs = [number for number, level in changes if level == 0]
    assert [level for _, level in changes] == [1, 0, 1, 0]
    assert downs[1] - ups[1] == downs[0] - ups[0] + 5
    assert decision.state.num_relapses == 1


@pytest.mark.parametrize("value", [-1.0, 0.0, 1e-9])
def test_a_loss_about_zero_or_below_is_judged_by_its_fall(value: float) -> None:
    """The fall so far is 2, so a rise of a hundredth of that is a drift; less is none."""
    fall = [value + 2.0 * 0.8**poll for poll in range(90)]
    small = 0.05 * 0.1 * 2.0 * 0.9 if value > -0.05 else 0.09 * abs(value)
    assert run_polls([*fall, *[value + small] * 12])[0] == []
    assert [level for _, level in run_polls([*fall, *[value + 2.0 * small] * 12])[0]] == [1, 2]


def test_agreement_alone_is_enough() -> None:
    agreements = [0.3] * 8 + [-0.9] * 20
    changes, decision = run_polls([None] * 28, agreements=agreements)
    # smoothed: -0.3, -0.6, ...; two polls below -0.2 lift the level, and again when it was held
    assert changes == [(9, 1), (14, 2), (19, 3)]
    assert decision.reason == "agreement -0.90, bound -0.2"
    back = [*agreements[:12], *[0.5] * 20]
    assert run_polls([None] * len(back), agreements=back)[0] == [(9, 1), (16, 0)]
    assert run_polls([None] * 28, agreements=agreements, config=CONFIG.replace(min_agreement=-1.0))[0] == []


def test_polls_without_a_comparison_say_nothing_of_agreement() -> None:
    agreements: list[float | None] = [0.3] * 8 + [-0.9, *[None] * 10, -0.9, *[None] * 10]
    assert run_polls([None] * len(agreements), agreements=agreements)[0] == [(19, 1), (24, 0)]


@pytest.mark.parametrize(
    ("config", "mode", "num_groups"),
    [(CONFIG.replace(enabled=False), "async", 4), (CONFIG, "sync", 4), (CONFIG, "hybrid", 1)],
)
def test_cases_without_a_level_change(config: DivergenceConfig, mode: str, num_groups: int) -> None:
    losses = [*FLAT, 100.0, 1e9, math.inf]
    assert run_polls(losses, config=config, mode=mode, num_groups=num_groups)[0] == []


def test_reasons_include_the_numbers() -> None:
    _, decision = run_polls([*FLAT, *[1.2] * 4])
    assert decision.reason == "loss 1.2, best 1, allowed rise 0.1; staleness 2.5, late 0%"
    _, decision = run_polls([*FLAT, *[1.2] * 3], agreements=[0.25] * 23)
    assert decision.reason == "loss 1.2, best 1, allowed rise 0.1"
    _, decision = run_polls([*FLAT, 9.0, 9.0])
    assert decision.reason.startswith("latest loss 9, best 1;"), "the median still is where it was"
    _, decision = run_polls([*FLAT, math.nan])
    assert decision.reason == "the loss is nan; staleness 2.5, late 0%"
    _, decision = run_polls([*FLAT], agreements=[0.25] * 20)
    assert decision.reason == "stable, loss 1.01, best 1, agreement 0.25"
    _, decision = run_polls(STORIES["cured"][0][:31])
    assert decision.reason == "stable for 50 steps, loss 1, best 1"
    _, decision = run_polls(STORIES["another task"][0][:42])
    assert decision.reason.endswith("no recovery after 200 steps in sync: the new baseline is 5.01")


def test_a_comparison_of_former_groups_blocks_nothing() -> None:
    """The last one may come when all workers are one group already, and no other will."""
    policy, memory, levels = DivergencePolicy(CONFIG), DivergenceState(level=3, changed_step=10), []
    for number in range(2, 30):
        agreement = -1.0 if number == 2 else None
        facts = DivergenceFacts(
            mode="async", num_groups=1, step=STEP * number, loss=FLAT[number % 2], agreement=agreement
        )
        memory = policy.decide(facts, memory).state
        levels.append(memory.level)
    assert levels[-1] == 0
