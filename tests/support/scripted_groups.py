"""Groups by a script in place of the policy, so that a change comes every few steps whatever the speeds."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import TypeAlias

import pytest

from hpcps.coordinator.regrouping import Facts, Regrouping
from hpcps.core.layout import Grouping
from hpcps.policy.grouping import GroupingDecision

__all__ = ["Groups", "cycle", "follow"]

Groups: TypeAlias = Sequence[Sequence[int]]
"""Numbers of workers, counted from 1."""


def follow(
    monkeypatch: pytest.MonkeyPatch, groupings: Callable[[], Groups], *, every: int = 4, period: int = 0
) -> None:
    """Let a coordinator of this process form the next of these groupings whenever every worker has made some steps.

    Groups that push gradients follow the script once the policy has formed some; those with a period, at once.
    """
    is_due, decide = Regrouping._due, Regrouping._decide

    def is_scripted(self: Regrouping) -> bool:
        return bool(period) or (self._is_formed and not self._is_local and self._config.sync_mode == "hybrid")

    def due(self: Regrouping, num_steps: int, measured: bool) -> bool:
        if not is_scripted(self):
            return is_due(self, num_steps, measured)
        return num_steps >= every and (measured or bool(period or self._config.capacity.prior))

    def scripted(self: Regrouping, facts: Facts, num_steps: int) -> GroupingDecision:
        if not (num_steps and is_scripted(self)):
            return decide(self, facts, num_steps)
        ranks = sorted(facts)
        groups = [[ranks[number - 1] for number in group] for group in groupings()]
        made = Grouping.of(groups, generation=self.grouping.generation + 1, period=period * (len(groups) > 1))
        return GroupingDecision(grouping=made, reason="scripted")

    monkeypatch.setattr(Regrouping, "_due", due)
    monkeypatch.setattr(Regrouping, "_decide", scripted)


def cycle(groupings: Sequence[Groups]) -> Callable[[], Groups]:
    """These, over and over."""
    endless = itertools.cycle(groupings)
    return lambda: next(endless)
