"""Chooses the sync groups, and the period of their local steps, by the cost model's time to a loss.

In one group every step waits for the slowest worker and link. Several groups wait less, but may need more steps to
reach a loss. There are too many groupings to search, so `CostModel` rates a few natural candidates, and no other is
ever found: one group; one per rack, host or speed class; and, if workers stall, ever smaller parts of the racks.
"""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hpcps.core.layout import Grouping
from hpcps.core.units import counted, format_seconds
from hpcps.policy.cost_model import CostModel, Ranks

__all__ = ["GroupingDecision", "choose_groups", "speed_classes"]

GAIN_FRAC = 0.05
"""Predicted gain required to use more groups, or to replace the current ones. Equal workers thus stay together."""
SIMILAR_FACTOR = 1.25
"""Speeds within this factor of a class's median count as similar."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupingDecision:
    """A grouping and the reason for it.

    Args:
        grouping: the groups, the fastest one first.
        reason: why they were chosen.
        follows_speeds: they are the groups by speed, and change with the speeds as long as no others are better.
        samples_per_s: their predicted throughput; 0: unknown.
        before_samples_per_s: that of the previous groups.
    """

    grouping: Grouping
    reason: str = ""
    follows_speeds: bool = False
    samples_per_s: float = 0.0
    before_samples_per_s: float = 0.0


def choose_groups(
    model: CostModel,
    speeds: Mapping[int, float],
    present: GroupingDecision,
    *,
    size: int = 0,
    periods: Sequence[int] = (),
    keeps_members: bool = False,
) -> GroupingDecision:
    """Return the next generation: the present choice if it is within `GAIN_FRAC` of the best, else the fewest groups.

    Steady groups that push gradients prefer members of similar speed, who need no exact batch sizes. Balanced groups
    with local steps gain nothing from that.

    Args:
        model: the cost model; without step times, only the links count.
        speeds: by world rank, in any common unit.
        present: the current choice.
        size: workers per group; 0: any.
        periods: the periods of local steps to choose from, ascending; empty: groups push gradients.
        keeps_members: only the period may change.
    """
    held = present.grouping.ranks
    by_speed, *others = _candidates(model, speeds, size)
    favorite = by_speed if present.follows_speeds and not (periods or model.has_stalls) else held
    candidates = [favorite, by_speed, *others]
    if size:
        candidates = [held if periods and len(held) > 1 else by_speed]
    if keeps_members or not (size or periods or model.is_timed):
        candidates = [held if keeps_members else favorite]
    found = {
        (groups, period): model.predict(groups, period=period)
        for groups in {frozenset(groups): groups for groups in reversed(candidates)}.values()
        for period in (periods[: None if model.is_timed else 1] if periods and len(groups) > 1 else (0,))
    }
    best_s = min(each.cost_s for each in found.values())
    good = [choice for choice, each in found.items() if each.cost_s <= (1 + GAIN_FRAC) * best_s]
    stay = favorite, present.grouping.period if periods else 0
    groups, period = min(good, key=lambda choice: (choice != stay, len(choice[0]), found[choice].cost_s))
    chosen = found[groups, period]
    reason = "one group" if len(groups) == 1 else counted(period, "local step") if period else "groups push gradients"
    if model.is_timed:
        reason += f"; predicted {format_seconds(chosen.seconds)} per global batch"
    if model.is_timed and len(groups) > 1:
        reason += f" and up to {chosen.step_factor:.2f} times the steps" if period else ""
        reason += f", against {format_seconds(model.predict((tuple(speeds),)).seconds)} in one group"
    return GroupingDecision(
        grouping=Grouping.of(groups, generation=present.grouping.generation + 1, period=period),
        reason=reason,
        follows_speeds=set(groups) == set(by_speed),
        samples_per_s=model.samples_per_s(groups, period=period),
        before_samples_per_s=model.samples_per_s(held, period=present.grouping.period),
    )


def speed_classes(speeds: Mapping[int, float]) -> list[list[int]]:
    """Sort ranks by speed, fastest first. A worker starts a new class if the last one's median is clearly faster."""
    classes: list[list[int]] = []
    for rank in sorted(speeds, key=lambda rank: (-speeds[rank], rank)):
        last = classes[-1] if classes else []
        if (
            last
            and speeds[last[(len(last) - 1) // 2]] + speeds[last[len(last) // 2]] <= 2 * SIMILAR_FACTOR * speeds[rank]
        ):
            last.append(rank)
        else:
            classes.append([rank])
    return classes


def _candidates(model: CostModel, speeds: Mapping[int, float], size: int) -> list[Ranks]:
    """Return the groupings to rate, those by speed first. A given size allows only runs of that size within racks."""
    classes = speed_classes(speeds)
    order = list(itertools.chain(*classes))
    hosts = _by(model.host_of, order)
    racks = _by(model.rack_of, list(itertools.chain(*hosts)))
    if size:
        found = [[run for rack in (racks if racks[1:] else [order]) for run in _cut(rack, size, joins_last=size > 1)]]
    else:
        found = [_join_singletons(classes, speeds), [order], classes, racks, hosts]
        size = max(map(len, racks))
        while model.has_stalls and size > 1:
            size = -(-size // 2)
            found.append([run for rack in racks for run in _cut(rack, size)])
    place = {rank: at for at, rank in enumerate(order)}
    ordered = (sorted(runs, key=lambda run: min(map(place.__getitem__, run))) for runs in found)
    return [tuple(tuple(sorted(run)) for run in runs) for runs in ordered]


def _by(key: Callable[[int], int], ranks: Sequence[int]) -> list[list[int]]:
    return [list(run) for _, run in itertools.groupby(sorted(ranks, key=key), key)]


def _cut(ranks: list[int], size: int, *, joins_last: bool = False) -> list[list[int]]:
    """Split ranks into runs of a size; a single leftover may join the run before it."""
    starts = [*range(0, max(1, len(ranks) - joins_last), size), len(ranks)]
    return [ranks[begin:end] for begin, end in itertools.pairwise(starts)]


def _join_singletons(classes: Sequence[list[int]], speeds: Mapping[int, float]) -> list[list[int]]:
    """Join each worker that is alone in its class to the nearest class: as a straggler it just gets a small batch."""
    runs = list(classes)
    while pairs := [at for at in range(len(runs) - 1) if 1 in (len(runs[at]), len(runs[at + 1]))]:
        medians = [statistics.median(speeds[rank] for rank in run) for run in runs]
        _, at = min((medians[at] / medians[at + 1], at) for at in pairs)
        runs[at : at + 2] = [runs[at] + runs[at + 1]]
    return runs
