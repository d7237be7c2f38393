"""Compares a short run with equal batches and one with hpcps: throughput, bottleneck, and the first gradient."""

from __future__ import annotations

import zipfile
from pathlib import Path

import numpy as np

from hpcps.core.events import BY_COUNT
from hpcps.errors import DataError
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.summary import diagnose

__all__ = ["compare_gradients", "compare_throughput"]

_MEASURED_FRAC = 1 / 3
"""The last steps of a run that count; the others are its warm-up."""
_MIN_STEPS = 3
_ROUNDING_FRAC = 1e-4
"""Largest relative difference that float32 sums in another order explain."""
_HALF_PRECISION_FRAC = 2e-2
"""Likewise for 16-bit arithmetic."""


def compare_throughput(baseline: RunEvents, ours: RunEvents, *, name: str) -> str:
    """Return a table of both throughputs, the gain, and what limits it.

    Raises:
        DataError: a run has too few steps.
    """
    (before, equal), (after, sizes) = _measure(baseline), _measure(ours)
    diagnosis, width = diagnose(ours), len(name)
    lines = [
        f"{'':<{width}}  {'samples/s':>10}  samples per step of each worker",
        f"{name}  {before:>10,.1f}  {equal}",
        f"{'hpcps':<{width}}  {after:>10,.1f}  {sizes}",
        "",
        f"gain: {after / before:.2f} times the throughput ({after / before - 1:+.0%}); the workers' speeds allow"
        f" balancing to gain {diagnose(baseline).s_star:.2f} times",
        f"limit: {diagnosis}",
    ]
    warnings = [event.text for event in ours.scripts if event.warning]
    lines += [f"warning: {text}" for text in warnings]
    if ours.runs[0].config.heterogeneous and not (ours.shares or any("balanced" in text for text in warnings)):
        lines.append("note: the run ended in its warm-up, before the speeds were known; raise --batches")
    return "\n".join(lines)


def compare_gradients(baseline: Path, ours: Path, *, run: RunEvents) -> str:
    """Return one line that says whether the gradients in two files agree; ``run`` has written the second."""
    try:
        with np.load(baseline) as first, np.load(ours) as second:
            values, gradients = ([each[key] for each in (first, second)] for key in ("values", "gradient"))
    except (OSError, zipfile.BadZipFile):
        return "gradient: not compared; it is sharded, or this host does not see the first worker's --out directory"
    if values[0].shape != values[1].shape or _difference(*values) > _ROUNDING_FRAC:
        return "gradient: not compared; the runs start from different parameters. Does the script resume a checkpoint?"
    if not (np.isfinite(gradients[0]).all() and np.isfinite(gradients[1]).all()):
        return "gradient: not compared; it is not finite, as in the first steps of a GradScaler"
    difference = _difference(*gradients)
    found = f"relative difference {difference:.1e} on the first global batch"
    if difference <= _ROUNDING_FRAC:
        return f"gradient: agrees ({found})"
    if any(event.warning == BY_COUNT for event in run.scripts):
        return f"gradient: differs as expected ({found}): hpcps takes the mean over all tokens, DDP a mean of means"
    if run.runs[0].config.compression.may_be_lossy():
        return f"gradient: {found}, with the error of compression; compare without --compression to check the weights"
    if difference <= _HALF_PRECISION_FRAC:
        return f"gradient: close ({found}); expected with 16-bit arithmetic, otherwise see --loss"
    return (
        f"gradient: DIFFERS ({found}); expected with random augmentation, otherwise the loss has"
        " the wrong weight: see --loss"
    )


def _difference(first: np.ndarray, second: np.ndarray) -> float:
    return float(np.linalg.norm(first - second) / (np.linalg.norm(first) or 1.0))


def _measure(run: RunEvents) -> tuple[float, str]:
    """Return the samples per second of the last steps, and each worker's samples per step."""
    by_rank = run.by_rank()
    num_steps = min(map(len, by_rank.values()), default=0)
    if num_steps < _MIN_STEPS:
        raise DataError(
            f"cannot compare: the script made {num_steps} steps, need at least {_MIN_STEPS}; turn off its resume"
            " (the second run finds the first one's checkpoints), let it train for longer, or raise --batches"
        )
    late = [steps[-max(2, int(len(steps) * _MEASURED_FRAC)) :] for steps in by_rank.values()]
    late = [steps[steps["num_samples"] > 0] if steps["num_samples"].any() else steps for steps in late]
    sizes = [float(np.median(steps["num_samples"])) for steps in late]
    rate = sum(float(np.median(steps["num_samples"] / steps["step_s"])) for steps in late)
    return rate, ":".join(f"{size:.0f}" for size in sizes)
