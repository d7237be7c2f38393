"""Checks that balancing works: step times, server queues, and the estimated or measured gain over equal batches."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import numpy as np

from hpcps.core.units import counted, format_seconds
from hpcps.errors import DataError
from hpcps.telemetry.findings import Diagnosis, WorkerTimes
from hpcps.telemetry.reader import RunEvents
from hpcps.telemetry.summary import diagnose

__all__ = ["balances", "compare_throughput", "estimated_gain", "queue_lengths", "step_times"]

_MAX_SERVERS = 4
"""Servers in the text; those with the longest queues."""
_MEASURED_FRAC = 1 / 3
"""The last steps of a run that count; the others are its warm-up."""
_MIN_STEPS = 3


def balances(run: RunEvents, diagnosis: Diagnosis) -> bool:
    """Whether the run's batches follow its workers' speeds."""
    return run.runs[0].config.heterogeneous and all(each.kind != "even" for each in diagnosis.findings)


def step_times(diagnosis: Diagnosis) -> str:
    """Describe how far the workers' times differ. A group's members wait for each other, so compute times tell more."""
    computes_s = [worker.compute_s for worker in diagnosis.workers]
    text = f"{_span([worker.step_s for worker in diagnosis.workers])}, of which {_span(computes_s)} is compute"
    if len(computes_s) == 1:
        return text
    return f"{text}; the longest compute time is {max(computes_s) / min(computes_s):.2f} times the shortest"


def _span(times_s: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(format_seconds(pick(times_s)) for pick in (min, max)))


def queue_lengths(run: RunEvents, diagnosis: Diagnosis) -> str:
    """Describe the pushes and row requests that waited at each server."""
    ranks = sorted({each.rank for each in run.runs if each.role == "server"} | {each.rank for each in run.servers})
    peaks = {ranks.index(each.rank): each.queue_max for each in run.servers}
    samples: dict[int, list[int]] = {}
    for load in run.loads:
        samples.setdefault(load.server, []).append(load.queue)
        peaks[load.server] = max(peaks.get(load.server, 0), load.queue)
    if not peaks:
        return "not reported yet; a server reports every routing.interval_steps updates, and when the job ends"
    if not (run.loads or any(each.num_pushes for each in run.servers)):
        others = f" (other messages: at most {max(peaks.values())})" if any(peaks.values()) else ""
        return f"0, because the workers update the dense parameters themselves{others}"
    parts = []
    for server in sorted(sorted(peaks, key=lambda server: -peaks[server])[:_MAX_SERVERS]):
        usual = f", usually up to {statistics.median_high(samples[server])}" if server in samples else ""
        busy = f", {diagnosis.busy_frac[server]:.0%} busy" if server in diagnosis.busy_frac else ""
        parts.append(f"server {server} at most {peaks[server]}{usual}{busy}")
    if len(peaks) > _MAX_SERVERS:
        parts.append(f"{len(peaks) - _MAX_SERVERS} more with shorter or equal queues")
    return "; ".join(parts)


def estimated_gain(run: RunEvents, diagnosis: Diagnosis) -> str:
    """Describe the throughput over that of equal batches in sync mode, at the communication time of this run."""
    workers = diagnosis.workers
    if len(workers) == 1:
        return "none, with one worker"
    if not balances(run, diagnosis):
        return f"none, no work moves; balancing could gain up to {diagnosis.s_star:.2f} times (estimated)"
    size = statistics.fmean(worker.num_samples for worker in workers)
    step_s = max(_compute_s(run, worker, size) for worker in workers) + min(worker.idle_s for worker in workers)
    equal_per_s = size * len(workers) / step_s
    how = "run hpcps compare" if run.runs[0].config.ddp else "pass a second run made with --heterogeneous off"
    return (
        f"{diagnosis.samples_per_s / equal_per_s:.2f} times, estimated from the workers' speeds"
        f" ({diagnosis.samples_per_s:,.0f} versus {equal_per_s:,.0f} samples/s); to measure the gain, {how}"
    )


def _compute_s(run: RunEvents, worker: WorkerTimes, size: float) -> float:
    """A worker's compute time at another batch size: scaled by the latest fit, or else in proportion."""
    fixed_samples = 0.0
    if run.capacities and worker.rank in (fit := run.capacities[-1]).workers:
        index = fit.workers.index(worker.rank)
        if fit.per_sample_s[index] > 0:
            fixed_samples = max(0.0, fit.fixed_s[index]) / fit.per_sample_s[index]
    return worker.compute_s * (fixed_samples + size) / (fixed_samples + worker.num_samples)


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
    is_unbalanced = any(event.warning.startswith("even") for event in ours.scripts)
    if ours.runs[0].config.heterogeneous and not (ours.shares or is_unbalanced):
        lines.append("note: the run ended in its warm-up, before the speeds were known; raise --batches")
    return "\n".join(lines)


def _measure(run: RunEvents) -> tuple[float, str]:
    """Return the samples per second of the last steps, and each worker's samples per step."""
    by_rank = run.by_rank()
    num_steps = min(map(len, by_rank.values()), default=0)
    if num_steps < _MIN_STEPS:
        raise DataError(
            f"cannot compare: the script made {counted(num_steps, 'step')}, need at least {_MIN_STEPS}; keep the"
            " script from resuming the first run's checkpoints, let it train for longer, or raise --batches"
        )
    late = [steps[-max(2, int(len(steps) * _MEASURED_FRAC)) :] for steps in by_rank.values()]
    late = [steps[steps["num_samples"] > 0] if steps["num_samples"].any() else steps for steps in late]
    sizes = [float(np.median(steps["num_samples"])) for steps in late]
    rate = sum(float(np.median(steps["num_samples"] / steps["step_s"])) for steps in late)
    return rate, ":".join(f"{size:.0f}" for size in sizes)
