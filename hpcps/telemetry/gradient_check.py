"""The verdicts of ``hpcps compare`` on gradients and replicas, from the samples that each worker has recorded."""

from __future__ import annotations

import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from hpcps.core.config import GRADIENT_SAMPLES
from hpcps.core.units import counted

__all__ = ["Recording", "check_gradients", "check_replicas", "doubt", "read_recordings"]

_ROUNDING_FRAC = 1e-4
"""Largest relative difference of gradients that float32 sums in another order explain."""
_LOW_PRECISION_FRAC = 2e-2
"""Likewise for 16-bit and TF32 arithmetic."""
_SAME_VALUES_FRAC = 1e-6
"""Parameters that differ by more may give different gradients by themselves."""
_DRIFT_FRAC = 1e-3
"""Part of the distance trained by which replicas may differ, because unequal devices round the update differently."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recording:
    """What one worker has recorded. The names, except the first, are the keys of its file.

    Args:
        rank: its world rank.
        sizes: the samples that it has computed in each step.
        values: the parameters at which each gradient was computed, shape [steps, elements].
        gradients: the reduced gradients, of that shape; empty if sharded, and on all workers but the first.
        replicas: the parameters after some updates, the last at the end of the run; empty if workers may differ.
        is_low_precision: the model computes with 16 bits or TF32.
    """

    rank: int
    sizes: np.ndarray
    values: np.ndarray
    gradients: np.ndarray
    replicas: np.ndarray
    is_low_precision: bool


def read_recordings(directory: Path, *, workers: Sequence[int]) -> list[Recording]:
    """Return the recordings of a run in the order of its workers' world ranks; none if one is missing."""
    recordings = []
    for index, rank in enumerate(workers):
        try:
            with np.load(directory / GRADIENT_SAMPLES.format(index)) as arrays:
                recordings.append(Recording(rank=rank, **arrays))
        except (OSError, EOFError, zipfile.BadZipFile):
            return []
    return recordings


def check_gradients(reference: Sequence[Recording], ours: Sequence[Recording], *, is_lossy: bool = False) -> str:
    """Say whether the gradients of two runs agree.

    Args:
        reference: the run in which no work moves.
        ours: the run with hpcps.
        is_lossy: ``ours`` has compressed its gradients.
    """
    differences = _differences(reference, ours)
    if not differences:
        return f"gradient: not compared; {_obstacle(reference, ours)}"
    uneven = [step for step in differences if _is_uneven(reference, ours, step)]
    worst = max(differences.values())
    steps = counted(len(differences), "step")
    found = f"relative difference up to {worst:.1e} in {steps}, {len(uneven)} with unequal work"
    limit = _limit(ours)
    if worst > limit and is_lossy:
        return f"gradient: not verified ({found}); that includes the error of compression, so pass --compression none"
    if worst > limit:
        first = min(step for step, difference in differences.items() if difference > limit)
        cause = (
            "the model draws random numbers outside its dropout layers, or a native script's loss has the wrong weight"
            " (see --loss) or depends on the local batch size"
            if first in uneven
            else "no work moved in that step, so look for random numbers that differ between runs"
        )
        return f"gradient: DIFFERS ({found}), first in step {first + 1}: {cause}"
    if not uneven:
        return f"gradient: not checked ({found}), because no work moved; see the warnings, or raise --batches"
    verdict = "agrees" if worst <= _ROUNDING_FRAC else "agrees within the rounding of 16-bit or TF32 arithmetic"
    return f"gradient: {verdict} ({found})"


def check_replicas(baseline: Sequence[Recording], ours: Sequence[Recording]) -> str:
    """Say whether all workers have had the same parameters."""
    if not ours or not all(each.replicas.size for each in ours):
        return "replicas: not compared; that needs sync mode without --overlap, and an --out that all hosts share"
    drift = _drift(ours)
    if not drift:
        return f"replicas: equal on the {len(ours)} workers"
    if _drift(baseline):
        return f"replicas: DIFFER ({drift}), and they differ in the baseline too"
    return f"replicas: DIFFER ({drift}); the update depends on a worker's samples, so pass --heterogeneous off"


def doubt(reference: Sequence[Recording], ours: Sequence[Recording]) -> str:
    """Return why a run with moved work is not shown to equal the reference; "" if it is."""
    differences = _differences(reference, ours)
    if not any(_is_uneven(reference, ours, step) for step in differences):
        return "no work moved in the compared steps"
    if max(differences.values()) > _limit(ours):
        return "the gradients differ"
    if not all(each.replicas.size for each in ours):
        return "the replicas were not compared"
    return "the replicas differ" if _drift(ours) else ""


def _limit(ours: Sequence[Recording]) -> float:
    return _LOW_PRECISION_FRAC if ours[0].is_low_precision else _ROUNDING_FRAC


def _differences(reference: Sequence[Recording], ours: Sequence[Recording]) -> dict[int, float]:
    """Return the relative difference of the gradients, by index of each step that can be compared."""
    found: dict[int, float] = {}
    if not (reference and ours):
        return found
    for step, pair in enumerate(zip(reference[0].gradients, ours[0].gradients, strict=False)):
        if not _has_same_values(reference[0], ours[0], step):
            break
        finite = [np.isfinite(each).all() for each in pair]
        if all(finite):
            found[step] = _norm(pair[0] - pair[1]) / (_norm(pair[0]) or _norm(pair[1]) or 1.0)
        elif any(finite) and ours[0].is_low_precision:
            break  # one run has overflowed, so the loss scales differ from here on
        elif any(finite):
            found[step] = np.inf
    return found


def _obstacle(reference: Sequence[Recording], ours: Sequence[Recording]) -> str:
    if not (reference and ours):
        return "a worker's recording is missing; all hosts must share --out"
    if not (reference[0].gradients.size and ours[0].gradients.size):
        return "it is sharded"
    if not _has_same_values(reference[0], ours[0], 0):
        return "the runs start from different parameters. Does the script resume a checkpoint?"
    return "it is not finite, as in the first steps of a GradScaler"


def _has_same_values(first: Recording, second: Recording, step: int) -> bool:
    values = first.values[step]
    others = second.values[step]
    return values.shape == others.shape and _norm(values - others) <= _SAME_VALUES_FRAC * _norm(values)


def _is_uneven(reference: Sequence[Recording], ours: Sequence[Recording], step: int) -> bool:
    """Whether a step was split differently from the reference, whose sizes differ too if there is a remainder."""
    sizes = [sorted(each.sizes[step] for each in run if step < len(each.sizes)) for run in (reference, ours)]
    return sizes[0] != sizes[1] and len(set(sizes[1])) > 1


def _drift(run: Sequence[Recording]) -> str:
    """Describe the first replica that differs from the first worker's; empty if none does."""
    for other in run[1:]:
        for pair in zip(run[0].replicas, other.replicas, strict=False):
            if np.array_equal(*pair, equal_nan=True):
                continue
            trained = max(_norm(each - run[0].values[0]) for each in pair)
            drift_frac = _norm(pair[0] - pair[1]) / (trained or 1.0)
            if not drift_frac <= _DRIFT_FRAC:
                return f"ranks {run[0].rank} and {other.rank}, by {drift_frac:.1e} of the change in training"
    return ""


def _norm(values: np.ndarray) -> float:
    return float(np.linalg.norm(values.astype(np.float64)))
