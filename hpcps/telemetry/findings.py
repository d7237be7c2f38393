"""The step times that the bottleneck diagnosis starts from, and the findings that it returns."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace

import numpy as np
import numpy.typing as npt

__all__ = ["STEP_FIELDS", "Diagnosis", "Finding", "GroupTimes", "WorkerTimes", "at_common_pace"]

STEP_FIELDS = ("step", "num_samples", "compute_s", "wait_s", "step_s", "push_bytes", "pull_bytes", "rows_wait_s")
"""The fields of a step that the diagnosis uses."""
_STEP, _COMPUTE, _WHOLE = map(STEP_FIELDS.index, ("step", "compute_s", "step_s"))


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerTimes:
    """A worker's typical step; see `StepEvent` for the fields."""

    rank: int
    num_steps: int
    num_samples: float
    compute_s: float
    wait_s: float
    step_s: float
    push_bytes: float
    pull_bytes: float
    rows_wait_s: float = 0.0

    @property
    def speed(self) -> float:
        """Throughput while computing, in samples per second."""
        return self.num_samples / self.compute_s

    @property
    def idle_s(self) -> float:
        """Time per step spent not computing."""
        return max(0.0, self.step_s - self.compute_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One cause of lost throughput.

    Args:
        kind: balanced, even, shares, memory, slowest, varies, throttled, server, groups, interface, link, links,
            lookups, model, exchange, cores, pauses or, for a single process, optimizer.
        lost_frac: fraction of the ideal throughput that it costs.
        brief: short description for the progress line.
        text: full description with the evidence.
        remedy: what to do; empty: nothing.
    """

    kind: str
    lost_frac: float
    brief: str
    text: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.text}; {self.remedy}" if self.remedy else self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """The measured and ideal throughput of a run, and the causes of the difference.

    Args:
        samples_per_s: total throughput over the latest steps.
        possible_samples_per_s: ideal throughput, if all workers computed all the time.
        s_star: step time with equal batch sizes over that with optimal ones, from the workers' speeds.
        workers: typical steps, in rank order.
        busy_frac: utilization of each server, by index.
        findings: the causes, by decreasing loss, with pauses last; never empty.
    """

    samples_per_s: float
    possible_samples_per_s: float
    s_star: float
    workers: tuple[WorkerTimes, ...]
    busy_frac: dict[int, float]
    findings: tuple[Finding, ...]

    @property
    def reached_frac(self) -> float:
        """Measured throughput as a fraction of the ideal."""
        return min(1.0, self.samples_per_s / self.possible_samples_per_s)

    def as_dict(self) -> dict[str, object]:
        """Return all fields for ``--json``."""
        return {"verdict": str(self), "reached_frac": self.reached_frac, **asdict(self)}

    def __str__(self) -> str:
        return str(self.findings[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupTimes:
    """A sync group's workers, its slowest compute time, the rest of its step, and the fraction of time in pauses.

    A pause is a gap longer than a step.
    """

    workers: tuple[WorkerTimes, ...]
    compute_s: float
    exchange_s: float
    pause_frac: float

    @classmethod
    def of(cls, steps: Mapping[int, npt.NDArray[np.float64]]) -> GroupTimes:
        """Summarize the members' steps. Members without samples are left out of ``workers``."""
        means = {rank: (own.sum(axis=0) / len(own)).tolist() for rank, own in steps.items()}
        rows = np.concatenate(list(steps.values()))
        if len(steps) > 1:  # keep the slowest member's row of each step that the most members have reported
            rows = rows[np.lexsort((-rows[:, _COMPUTE], rows[:, _STEP]))]
            _, firsts, counts = np.unique(rows[:, _STEP], return_index=True, return_counts=True)
            rows = rows[firsts[counts == counts.max()]]
        compute_s = max(float(rows[:, _COMPUTE].mean()), *(own[_COMPUTE] for own in means.values()))
        rests_s = (rows[:, _WHOLE] - rows[:, _COMPUTE]).tolist()
        exchange_s = max(0.0, statistics.median(rests_s))
        paused_s = sum(rest_s - exchange_s for rest_s in rests_s if rest_s - exchange_s > compute_s + exchange_s)
        pause_frac = paused_s and paused_s / float(rows[:, _WHOLE].sum())
        workers = []
        for rank, own in means.items():
            usual = dict(zip(STEP_FIELDS[1:], own[1:], strict=False), step_s=compute_s + exchange_s)
            if usual["num_samples"] > 0 and usual["compute_s"] > 0:
                workers.append(WorkerTimes(rank=rank, num_steps=len(steps[rank]), **usual))
        return cls(workers=tuple(workers), compute_s=compute_s, exchange_s=exchange_s, pause_frac=pause_frac)


def at_common_pace(groups: Sequence[GroupTimes]) -> list[GroupTimes]:
    """Return the times of groups that must make the same number of steps.

    A fast group runs ahead, and waits for the others in a few long gaps. Those are no pauses of the script.
    """
    slowest = max(groups, key=lambda group: group.compute_s + group.exchange_s)
    step_s = slowest.compute_s + slowest.exchange_s
    compute_s = max(group.compute_s for group in groups)
    return [
        GroupTimes(
            workers=tuple(replace(each, step_s=step_s) for each in group.workers),
            compute_s=compute_s,
            exchange_s=min(group.exchange_s, step_s - compute_s),
            pause_frac=slowest.pause_frac,
        )
        for group in groups
    ]
