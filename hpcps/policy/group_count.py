"""How many groups pay in hybrid mode: the cost model judges the groups of like speed against other candidates."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from hpcps.core.plan import Group, Grouping
from hpcps.policy.config import StalenessConfig
from hpcps.policy.cost_model import ClusterFacts, CostModel
from hpcps.policy.grouping import GroupingDecision
from hpcps.policy.speed_classes import Ranks, WorkerFacts

__all__ = ["ChooseGroups"]

GAIN_FRAC = 0.05
"""More groups, or other groups than those in force, must be predicted to gain this much."""
FREE_FRAC = 0.02
"""Groups of like speed are taken where they cost no more than this: they need no exact batch sizes."""


class ChooseGroups:
    """Candidates: groups of like speed, one group, a group for each rack, and halves of those where workers stall.

    Args:
        staleness: says for how long a group waits for its replies.
        group_size: workers in a group, as the user wants; 0: any number.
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
        """The groups to have: ``by_speed`` itself where nothing is better, else a decision of its generation.

        Args:
            by_speed: the groups of like speed.
            workers: by world rank, with measured step times.
            cluster: all else.
            present: groups in force that this policy chose; None: they are of like speed, or there are none yet.
            is_first: there are none yet, so nothing is gained by keeping any.
        """
        model = CostModel(workers, cluster, self._staleness)
        alike = tuple(group.workers for group in by_speed.grouping.groups)
        order = sorted(workers, key=lambda rank: (model.host_of(rank), -workers[rank].speed, rank))
        racks = [
            [rank for rank in order if model.rack_of(rank) == rack] for rack in sorted(set(map(model.rack_of, order)))
        ]
        if self._group_size:
            runs = present or _cut(racks, self._group_size, workers)
            return by_speed if len(racks) == 1 else _instead(by_speed, runs, f"runs of {self._group_size} in each rack")
        others = [(tuple(sorted(workers)),), *_candidates(racks, workers, halves=bool(cluster.stalls_s))]
        found = {groups: model.predict(groups) for groups in (*others, alike, *filter(None, [present]))}
        costs = {groups: each.cost_s for groups, each in found.items()}
        best_s = min(costs.values())
        chosen = min((groups for groups in costs if costs[groups] <= (1 + GAIN_FRAC) * best_s), key=len)
        held = present or (None if is_first else alike)
        if costs[alike] <= (1 + FREE_FRAC) * costs[chosen] and not cluster.stalls_s:
            chosen = alike
        if held is not None and costs[held] <= (1 + GAIN_FRAC) * costs[chosen]:
            chosen = held
        if set(chosen) == set(alike):
            return by_speed
        named = {chosen: "these", others[0]: "one group", alike: "groups of like speed"}
        times = ", ".join(f"{name} {1e3 * found[groups].seconds:.3g} ms" for groups, name in named.items())
        num_samples = sum(worker.num_samples for worker in workers.values())
        decision = _instead(by_speed, chosen, f"by links, servers and stalls a global batch takes: {times}")
        rates = [num_samples / found[groups].seconds for groups in (chosen, present or others[0])]
        return dataclasses.replace(decision, samples_per_s=rates[0], before_samples_per_s=rates[1])


def _candidates(racks: list[list[int]], workers: Mapping[int, WorkerFacts], *, halves: bool) -> Iterator[Ranks]:
    """Fewest groups first."""
    size = max(map(len, racks))
    yield _cut(racks, size, workers)
    while halves and size > 1:
        size = -(-size // 2)
        yield _cut(racks, size, workers)


def _cut(racks: list[list[int]], size: int, workers: Mapping[int, WorkerFacts]) -> Ranks:
    """Runs of at most a size within each rack, the fastest first."""
    runs = [tuple(sorted(rack[at : at + size])) for rack in racks for at in range(0, len(rack), size)]
    return tuple(sorted(runs, key=lambda run: (-max(workers[rank].speed for rank in run), run)))


def _instead(by_speed: GroupingDecision, groups: Ranks, how: str) -> GroupingDecision:
    grouping = Grouping(
        generation=by_speed.grouping.generation,
        groups=tuple(Group(index=index, workers=group) for index, group in enumerate(groups)),
    )
    return GroupingDecision(grouping=grouping, reason=f"hybrid: {how}; sizes {'+'.join(str(len(g)) for g in groups)}")
