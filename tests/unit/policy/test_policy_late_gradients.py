"""What counts as usual staleness, and how long a group waits for a window."""

from __future__ import annotations

import pytest

from hpcps.core.settings import nested_layer, resolve
from hpcps.policy.pull_wait import wait_limit_s
from hpcps.policy.staleness import usual_staleness


@pytest.mark.parametrize(
    ("recent", "usual"),
    [([], 0), ([1, 2, 3, 4, 5], 3), ([3, 3, 3, 40], 3), ([11] * 8, 11), ([11, 3] * 4 + [11], 6)],
    ids=["no pushes", "jitter", "a stall", "all late", "half late"],
)
def test_the_usual_staleness_of_four_groups(recent: list[int], usual: int) -> None:
    assert usual_staleness(recent, 4) == usual


@pytest.mark.parametrize(
    ("deadline", "given", "limit_s"),
    [
        ("none", {}, 0.05),
        ("none", {"pull_wait_frac": 5.0}, 5.0),
        ("none", {"pull_wait_frac": 5.0, "pull_wait_s": 0.2}, 0.2),
        ("none", {"pull_wait_frac": 5.0, "pull_wait_s": 0.01}, 0.05),
        ("none", {"pull_wait_s": 0.0}, 0.5),
        ("mad", {}, 1.5),
        ("mad", {"pull_wait_frac": 0.5}, 0.05),
        ("fixed", {}, 1.5),
        ("mad", {"pull_wait_frac": 0.0}, 0.0),
        ("mad", {"pull_wait_s": 0.2}, 0.2),
    ],
)
def test_only_the_default_pull_wait_outlasts_a_deadline(deadline: str, given: dict[str, float], limit_s: float) -> None:
    config = resolve([nested_layer("script", {"staleness": given, "window.deadline": deadline})]).config.staleness
    assert wait_limit_s(config.pull_wait_frac, config.pull_wait_s, 1.0) == limit_s
