"""Sorts workers into classes of similar speed, the candidate groups of `grouping` and `regroup`."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence

from hpcps.core.layout import Grouping
from hpcps.policy.cost_model import CostModel, Ranks, WorkerFacts

__all__ = [
    "ERRORS",
    "SIMILAR_FACTOR",
    "Members",
    "by_speed",
    "cut_by_size",
    "cut_by_speed",
    "grouping_of",
    "how_found",
    "in_order",
    "join_singletons",
    "median_speed",
    "ranks_of",
]

SIMILAR_FACTOR = 1.25
"""Speeds within this factor of a group's median count as similar; a member then idles for at most a fifth of a step."""

SINGLETON_GAIN = 0.05
"""An outlier gets its own group only if that raises total throughput by more than this fraction."""

ERRORS = 3.0
"""Standard errors of a speed that are added to the margin of its class."""

Members = list[tuple[float, int]]
"""Speed and rank of workers, fastest first."""


def by_speed(item: tuple[float, int]) -> tuple[float, int]:
    """Sort key of a speed and a rank: fastest first, ties by rank."""
    return -item[0], item[1]


def in_order(speeds: Mapping[int, float]) -> Members:
    """Sort workers by speed, fastest first."""
    return sorted(((speed, rank) for rank, speed in speeds.items()), key=by_speed)


def ranks_of(runs: Sequence[Members]) -> Ranks:
    """Ranks of each run, ascending."""
    return tuple(tuple(sorted(rank for _, rank in run)) for run in runs)


def grouping_of(runs: Sequence[Members], generation: int) -> Grouping:
    """A grouping of these runs; group 0 is the first."""
    return Grouping.of(ranks_of(runs), generation=generation)


def how_found(groups: Sequence[Members]) -> str:
    """Describe speed-based groups for a reason."""
    alone = any(len(group) == 1 for group in groups)
    return f"speeds within a factor of {SIMILAR_FACTOR}, {'singletons where faster' if alone else 'no singletons'}"


def cut_by_size(ordered: Members, size: int) -> list[Members]:
    """Split into runs of ``size``; a single leftover worker joins the previous run."""
    runs = [ordered[start : start + size] for start in range(0, len(ordered), size)]
    if size > 1 and len(runs) > 1 and len(runs[-1]) == 1:
        single = runs.pop()
        runs[-1] = runs[-1] + single
    return runs


def median_speed(run: Members) -> float:
    """Median speed of a run."""
    return statistics.median(speed for speed, _ in run)


def cut_by_speed(ordered: Members) -> list[Members]:
    """Split by speed: a worker starts a new run if the current run's median exceeds 1.25 times its speed."""
    runs = [[ordered[0]]]
    for item in ordered[1:]:
        run = runs[-1]
        if (run[(len(run) - 1) // 2][0] + run[len(run) // 2][0]) / 2 > SIMILAR_FACTOR * item[0]:
            runs.append([item])
        else:
            run.append(item)
    return runs


def join_singletons(
    runs: Sequence[Members],
    workers: Mapping[int, WorkerFacts],
    *,
    present: Grouping | None = None,
    margin: Callable[[Iterable[WorkerFacts]], float] = lambda _: 0.0,
) -> list[Members]:
    """Merge each singleton into its nearest neighbor by speed, unless it gains throughput on its own.

    Args:
        runs: speed classes, fastest first.
        workers: input of the throughput prediction; empty: all singletons are merged.
        present: the current groups, for hysteresis. A worker is nearer by the margin to a neighbor in its own group. An
            existing singleton needs only half the gain, without an error term.
        margin: returns the margin of the given workers.
    """
    runs = list(runs)
    place = {rank: group.index for group in present.groups for rank in group.workers} if present is not None else {}
    alone = [group.workers[0] for group in present.groups if len(group.workers) == 1] if present is not None else []
    while len(runs) > 1:
        gaps: list[tuple[float, int]] = []
        for index, (run, following) in enumerate(itertools.pairwise(runs)):
            if 1 in (len(run), len(following)) and not _gains(runs, index, workers, alone=alone):
                gap = math.log(median_speed(run) / median_speed(following))
                if {place.get(rank, -1) for _, rank in run} & {place.get(rank, -2) for _, rank in following}:
                    gap -= math.log1p(margin(workers[rank] for _, rank in (*run, *following)))
                gaps.append((gap, index))
        if not gaps:
            break
        _, index = min(gaps)
        runs[index : index + 2] = [runs[index] + runs[index + 1]]
    return runs


def _gains(runs: Sequence[Members], index: int, workers: Mapping[int, WorkerFacts], *, alone: Sequence[int]) -> bool:
    """True if run ``index`` and the next one are predicted to be faster apart than merged."""
    if not workers:
        return False
    pair = [rank for run in runs[index : index + 2] for _, rank in run]
    joined = [*runs[:index], runs[index] + runs[index + 1], *runs[index + 2 :]]
    model = CostModel(workers)
    if any(len(run) == 1 and run[0][1] in alone for run in runs[index : index + 2]):
        need = SINGLETON_GAIN / 2
    else:
        need = SINGLETON_GAIN + ERRORS * max(workers[rank].error_frac for rank in pair)
    return model.samples_per_s(ranks_of(runs)) > (1 + need) * model.samples_per_s(ranks_of(joined))
