"""Chooses the groups of hybrid mode, and the period of their local steps, by the cost model's time to a loss.

In one group every step waits for the slowest worker and link. Several groups wait less, but may need more steps to
reach a loss. There are too many groupings to search, so `CostModel` rates a few natural candidates, and no other is
ever found. The fewest groups within `GAIN_FRAC` of the best win, and the current groups stay while they are that close
too. `ChooseGroups` is for groups that push gradients, `ChooseLocalGroups` for groups that make local steps.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from hpcps.core.config import StalenessConfig
from hpcps.core.layout import Grouping
from hpcps.core.units import counted, format_seconds
from hpcps.policy.cost_model import ClusterFacts, CostModel, Ranks, WorkerFacts
from hpcps.policy.grouping import GroupingDecision
from hpcps.policy.local_steps import AUTO_PERIODS

__all__ = ["ChooseGroups", "ChooseLocalGroups"]

GAIN_FRAC = 0.05
"""Predicted gain required to use more groups, or to replace the current ones. Equal workers thus stay together."""
FREE_FRAC = 0.02
"""Speed-based groups are preferred if they cost at most this much more, since they need no exact batch sizes."""


class ChooseGroups:
    """Choose among speed-based groups, one group, one group per rack and, if workers stall, halves of those.

    Args:
        staleness: determines how long a group waits for its responses.
        group_size: requested number of workers per group; 0: any.
    """

    def __init__(self, staleness: StalenessConfig, group_size: int) -> None:
        self._staleness = staleness
        self._group_size = group_size

    def decide(
        self,
        by_speed: GroupingDecision,
        workers: Mapping[int, WorkerFacts],
        cluster: ClusterFacts,
        *,
        present: Ranks | None,
        is_first: bool,
    ) -> GroupingDecision:
        """Return ``by_speed`` itself if no candidate is better, otherwise a decision with the same generation.

        Args:
            by_speed: the speed-based groups.
            workers: measured step times by world rank.
            cluster: links, servers, gradient sizes and stalls.
            present: the current groups if this policy chose them; None: they are speed-based or do not exist yet.
            is_first: there are no groups yet, so keeping them is not favored.
        """
        model = CostModel(workers, cluster, self._staleness)
        speed_groups = by_speed.grouping.ranks
        racks = _by_rack(model, workers)
        if self._group_size:
            runs = present or _cut(racks, self._group_size, workers)
            how = f"groups of {self._group_size} in each rack"
            return by_speed if len(racks) == 1 else _replace_groups(by_speed, runs, how)
        others = [(tuple(sorted(workers)),), *_candidates(racks, workers, halves=bool(cluster.stalls_s))]
        found = {groups: model.predict(groups) for groups in (*others, speed_groups, *filter(None, [present]))}
        costs = {groups: each.cost_s for groups, each in found.items()}
        best_s = min(costs.values())
        chosen = min((groups for groups in costs if costs[groups] <= (1 + GAIN_FRAC) * best_s), key=len)
        held = present or (None if is_first else speed_groups)
        if costs[speed_groups] <= (1 + FREE_FRAC) * costs[chosen] and not cluster.stalls_s:
            chosen = speed_groups
        if held is not None and costs[held] <= (1 + GAIN_FRAC) * costs[chosen]:
            chosen = held
        if set(chosen) == set(speed_groups):
            return by_speed
        named = {chosen: "these groups", others[0]: "one group", speed_groups: "groups by speed"}
        times = ", ".join(f"{name} {format_seconds(found[groups].seconds)}" for groups, name in named.items())
        decision = _replace_groups(by_speed, chosen, f"predicted time per global batch: {times}")
        before = model.samples_per_s(present or others[0])
        return dataclasses.replace(decision, samples_per_s=model.samples_per_s(chosen), before_samples_per_s=before)


class ChooseLocalGroups:
    """Choose groups that step their own optimizers, and their period. One group stays unless others win clearly.

    The candidates are one group per rack, one per host, speed-based groups and, if workers stall, halves of the racks.

    Args:
        group_size: requested number of workers per group; 0: any.
        period: requested period; 0: any.
    """

    def __init__(self, group_size: int, period: int) -> None:
        self._group_size = group_size
        self._periods = (period,) if period else AUTO_PERIODS

    def decide(
        self,
        by_speed: GroupingDecision,
        workers: Mapping[int, WorkerFacts],
        cluster: ClusterFacts,
        *,
        present: Grouping,
        least_period: int = 0,
    ) -> GroupingDecision:
        """Return a decision with the generation of ``by_speed``.

        Args:
            by_speed: the speed-based groups.
            workers: step times by world rank; all 0 if they are unknown.
            cluster: links, servers, gradient sizes and stalls.
            present: the current grouping, which is favored.
            least_period: shorter periods have made groups wait, whatever the links were measured to carry.
        """
        model = CostModel(workers, cluster)
        together = (tuple(sorted(workers)),)
        held = present.ranks
        candidates = self._candidates(
            model, by_speed.grouping.ranks, workers, held=held, has_stalls=bool(cluster.stalls_s)
        )
        periods = [each for each in self._periods if each >= least_period] or self._periods
        found = {
            (groups, period): model.predict(groups, period=period)
            for groups in candidates
            for period in ((0,) if len(groups) == 1 else periods if model.is_timed else periods[:1])
        }
        best_s = min(each.cost_s for each in found.values())
        good = [choice for choice, each in found.items() if each.cost_s <= (1 + GAIN_FRAC) * best_s]
        groups, period = min(good, key=lambda choice: (len(choice[0]), found[choice].cost_s))
        if (held, present.period) in good:
            groups = held
            period = present.period
        chosen = found[groups, period]
        whole = model.predict(together)
        how = f"{counted(period, 'local step')}" if period else "one group"
        if model.is_timed:
            how += f"; predicted {format_seconds(chosen.seconds)} per global batch"
        if model.is_timed and period:
            how += (
                f" and {chosen.step_factor:.2f} times the steps, against {format_seconds(whole.seconds)} in one group"
            )
        if self._group_size:
            how += f"; --sync-group-size {self._group_size} forces this grouping"
        decision = _replace_groups(by_speed, groups, how)
        return dataclasses.replace(
            decision,
            grouping=dataclasses.replace(decision.grouping, period=period),
            samples_per_s=model.samples_per_s(groups, period=period),
            before_samples_per_s=model.samples_per_s(held, period=present.period),
        )

    def _candidates(
        self, model: CostModel, by_speed: Ranks, workers: Mapping[int, WorkerFacts], *, held: Ranks, has_stalls: bool
    ) -> list[Ranks]:
        racks = _by_rack(model, workers)
        if self._group_size and len(held) > 1:  # balanced batch sizes make a change of members pointless
            return [held]
        if self._group_size:
            return [by_speed if len(racks) == 1 else _cut(racks, self._group_size, workers)]
        hosts: dict[int, list[int]] = {}
        for rank in sorted(workers):
            hosts.setdefault(model.host_of(rank), []).append(rank)
        by_host = _cut(list(hosts.values()), len(workers), workers)
        others = [held, (tuple(sorted(workers)),), *_candidates(racks, workers, halves=has_stalls), by_host, by_speed]
        return list({frozenset(groups): groups for groups in reversed(others)}.values())[::-1]


def _by_rack(model: CostModel, workers: Mapping[int, WorkerFacts]) -> list[list[int]]:
    """Return the workers of each rack, by host and then by speed."""
    order = sorted(workers, key=lambda rank: (model.host_of(rank), -workers[rank].speed, rank))
    return [[rank for rank in order if model.rack_of(rank) == rack] for rack in sorted(set(map(model.rack_of, order)))]


def _candidates(racks: list[list[int]], workers: Mapping[int, WorkerFacts], *, halves: bool) -> Iterator[Ranks]:
    """Yield candidate groupings, fewest groups first."""
    size = max(map(len, racks))
    yield _cut(racks, size, workers)
    while halves and size > 1:
        size = -(-size // 2)
        yield _cut(racks, size, workers)


def _cut(racks: list[list[int]], size: int, workers: Mapping[int, WorkerFacts]) -> Ranks:
    """Split each rack into groups of at most ``size`` workers; the fastest group comes first."""
    runs = [tuple(sorted(rack[at : at + size])) for rack in racks for at in range(0, len(rack), size)]
    return tuple(sorted(runs, key=lambda run: (-max(workers[rank].speed for rank in run), run)))


def _replace_groups(by_speed: GroupingDecision, groups: Ranks, how: str) -> GroupingDecision:
    grouping = Grouping.of(groups, generation=by_speed.grouping.generation)
    return GroupingDecision(grouping=grouping, reason=f"hybrid: {how}; sizes {'+'.join(str(len(g)) for g in groups)}")
