"""Compares a short run with equal batches and one with hpcps: their throughput and the bottleneck."""

from __future__ import annotations

import numpy as np

from hpcps.errors import DataError
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.summary import diagnose

__all__ = ["compare_throughput"]

_MEASURED_FRAC = 1 / 3
"""The last steps of a run that count; the others are its warm-up."""
_MIN_STEPS = 3


def compare_throughput(baseline: RunEvents, ours: RunEvents, *, name: str) -> str:
    """Return a table of both throughputs, the gain, and what limits it.

    Raises:
        DataError: a run has too few steps.
    """
    before, equal = _measure(baseline)
    after, sizes = _measure(ours)
    diagnosis = diagnose(ours)
    width = len(name)
    lines = [
        f"{'':<{width}}  {'samples/s':>10}  samples per step of each worker",
        f"{name}  {before:>10,.1f}  {equal}",
        f"{'hpcps':<{width}}  {after:>10,.1f}  {sizes}",
        "",
        f"gain: {after / before:.2f} times the throughput ({after / before - 1:+.0%}); the ideal speedup from"
        f" balancing these workers is {diagnose(baseline).s_star:.2f}",
        f"limit: {diagnosis}",
    ]
    lines += [f"warning: {event.text}" for event in ours.scripts if event.warning]
    keeps_equal_sizes = any(event.warning.startswith("even") for event in ours.scripts)
    if ours.runs[0].config.heterogeneous and not (ours.shares or keeps_equal_sizes):
        lines.append("note: the run ended in its warm-up, before the speeds were known; raise --batches")
    return "\n".join(lines)


def _measure(run: RunEvents) -> tuple[float, str]:
    """Return the samples per second of the last steps, and each worker's samples per step."""
    by_rank = run.by_rank()
    num_steps = min(map(len, by_rank.values()), default=0)
    if num_steps < _MIN_STEPS:
        raise DataError(
            f"cannot compare: the script made {num_steps} steps, need at least {_MIN_STEPS}; keep the script from"
            " resuming the first run's checkpoints, let it train for longer, or raise --batches"
        )
    late = [steps[-max(2, int(len(steps) * _MEASURED_FRAC)) :] for steps in by_rank.values()]
    late = [steps[steps["num_samples"] > 0] if steps["num_samples"].any() else steps for steps in late]
    sizes = [float(np.median(steps["num_samples"])) for steps in late]
    rate = sum(float(np.median(steps["num_samples"] / steps["step_s"])) for steps in late)
    return rate, ":".join(f"{size:.0f}" for size in sizes)
