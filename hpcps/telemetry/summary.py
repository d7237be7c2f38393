"""Summarizes a run from its events: throughput, step times per worker, staleness and efficiency.

The steady state is defined identically for all runs, so that they can be compared. A worker's step belongs to it if
    - it is not among the worker's first ``SETTLE_STEPS`` steps, and
    - it started at or after the first "shares" event whose reason does not begin with "warm-up", if there is one.
Throughput is the total samples of these steps over the time from the earliest start to the latest end.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.core.units import counted
from hpcps.errors import ConfigError, DataError
from hpcps.telemetry.diagnosis import SETTLE_STEPS, STEP_FIELDS, Diagnosis, Evidence, WorkerTimes
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.step_tables import Steps, join_steps

__all__ = ["RunSummary", "efficiency", "diagnose", "s_star_of_speeds", "summarize"]

MIN_STEPS = 20
"""Minimum number of steps per worker in a diagnosis."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """The summary of a run.

    Args:
        samples_per_s: total steady-state throughput.
        num_samples: samples in the steady state.
        num_steps: steps in the steady state, summed over workers.
        before: each worker's median times in its timed steps before balancing, in rank order.
        after: each worker's median times in the steady state, in rank order.
        staleness_mean: the mean staleness in versions; over pushes if the servers report it, otherwise over worker
            steps.
        staleness_max: maximum staleness, in versions.
    """

    samples_per_s: float
    num_samples: int
    num_steps: int
    before: tuple[WorkerTimes, ...]
    after: tuple[WorkerTimes, ...]
    staleness_mean: float
    staleness_max: float


def summarize(run: RunEvents) -> RunSummary:
    """Summarize a run; the module docstring defines the steady state.

    Raises:
        DataError: a worker has no step in the steady state.
    """
    since_s = _settled_s(run)
    before: list[WorkerTimes] = []
    after: list[WorkerTimes] = []
    parts: list[Steps] = []
    for rank, own in run.by_rank().items():
        late = _steady(own, since_s)
        if not len(late):
            raise DataError(
                f"cannot summarize run {str(run.folder)!r}: rank {rank} has {counted(len(own), 'step')} and none"
                f" after the speed measurement, need more than {SETTLE_STEPS}; train for more steps",
                rank=rank,
            )
        early = own[: len(own) - len(late)]
        if run.shares and run.shares[0].is_early and len(set(run.shares[0].counts)) > 1:
            early = early[: max(run.shares[0].step, CapacityConfig().drop_steps + 1)]
        before.append(_times_of(early[CapacityConfig().drop_steps :]))
        after.append(_times_of(late))
        parts.append(late)
    if not parts:
        raise DataError(f"cannot summarize run {str(run.folder)!r}: got no worker step, need some; train for longer")
    steady = join_steps(parts)
    span_s = float(steady.t_s.max() - (steady.t_s - steady.step_s).min())
    num_samples = int(steady.num_samples.sum())
    mean, largest = _staleness(run)
    return RunSummary(
        samples_per_s=num_samples / span_s,
        num_samples=num_samples,
        num_steps=len(steady),
        before=tuple(before),
        after=tuple(after),
        staleness_mean=mean,
        staleness_max=largest,
    )


def diagnose(run: RunEvents) -> Diagnosis:
    """Diagnose a run from its steps since the last change of speeds, groups, codecs or routes.

    Raises:
        DataError: no step has samples.
    """
    changes = (*run.changes, *run.groupings, *run.codecs, *run.moves, *run.exchanges[1:])
    since_s = max([_settled_s(run), *(change.t_s for change in changes)])
    steps = {}
    for rank, own in run.by_rank().items():
        late = _steady(own, since_s)
        some = late if len(late) >= MIN_STEPS else own[-min(MIN_STEPS, max(1, len(own) - 1)) :]
        steps[rank] = np.column_stack([some[name] for name in STEP_FIELDS])
    evidence = Evidence(run.runs[0].config if run.runs else RunConfig())
    for event in sorted(run.events, key=lambda event: event.t_s):
        evidence.note(event)
    diagnosis = evidence.diagnose(steps)
    if diagnosis is None:
        remedy = "load batches with a DistributedLoader, which counts them" if steps else "wait until training starts"
        raise DataError(f"cannot diagnose run {str(run.folder)!r}: got no step with samples, need some; {remedy}")
    return diagnosis


def s_star_of_speeds(speeds: Sequence[float]) -> float:
    """Return the ideal speedup of a balanced over an equal split: mean speed over minimum speed.

    Args:
        speeds: relative speed of each worker, above 0.

    Raises:
        ConfigError: there is no speed, or one is not above 0.
    """
    if not speeds or min(speeds) <= 0:
        raise ConfigError(
            f"cannot compute S*: got speeds {tuple(speeds)}, need positive ones; write for example 3:2:1:1"
        )
    return statistics.fmean(speeds) / min(speeds)


def efficiency(measured_speedup: float, s_star: float) -> float:
    """Return the heterogeneity efficiency: the measured speedup as a fraction of the ideal one.

    Raises:
        ConfigError: ``s_star`` is below 1, which is impossible.
    """
    if s_star < 1:
        raise ConfigError(f"cannot compute efficiency: got S* = {s_star:.3f}, need at least 1; check the speeds")
    return measured_speedup / s_star


def _settled_s(run: RunEvents) -> float:
    """Return the time of the first speed-based batch sizes, or minus infinity if there were none."""
    return next((shares.t_s for shares in run.shares if not shares.is_early), float("-inf"))


def _steady(steps: Steps, since_s: float) -> Steps:
    late: Steps = steps[(np.arange(len(steps)) >= SETTLE_STEPS) & (steps.t_s - steps.step_s >= since_s)]
    return late


def _times_of(steps: npt.NDArray[np.void]) -> WorkerTimes:
    medians = {name: float(np.median(steps[name])) for name in STEP_FIELDS[1:]}
    return WorkerTimes(rank=int(steps["rank"][0]), num_steps=len(steps), **medians)


def _staleness(run: RunEvents) -> tuple[float, float]:
    num_pushes = sum(server.num_pushes for server in run.servers)
    if num_pushes:
        total = sum(server.staleness_mean * server.num_pushes for server in run.servers)
        return total / num_pushes, max(server.staleness_max for server in run.servers)
    return float(run.steps.staleness.mean()), float(run.steps.staleness.max())
