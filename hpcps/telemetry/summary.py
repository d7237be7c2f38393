"""Diagnoses a stored run from the steps of its steady state.

A worker's step belongs to the steady state if
    - it is not among the worker's first ``SETTLE_STEPS`` steps, and
    - it started at or after the first "shares" event whose reason does not begin with "warm-up", if there is one.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from hpcps.core.config import RunConfig
from hpcps.errors import DataError
from hpcps.telemetry.diagnosis import SETTLE_STEPS, STEP_FIELDS, Diagnosis, Evidence
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.step_tables import Steps

__all__ = ["diagnose", "s_star_of_speeds"]

MIN_STEPS = 20
"""Minimum number of steps per worker in a diagnosis."""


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
    """
    return statistics.fmean(speeds) / min(speeds)


def _settled_s(run: RunEvents) -> float:
    """Return the time of the first speed-based batch sizes, or minus infinity if there were none."""
    return next((shares.t_s for shares in run.shares if not shares.is_early), float("-inf"))


def _steady(steps: Steps, since_s: float) -> Steps:
    late: Steps = steps[(np.arange(len(steps)) >= SETTLE_STEPS) & (steps.t_s - steps.step_s >= since_s)]
    return late
