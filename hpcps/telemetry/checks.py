"""Three checks that balancing works: the workers' step times, the servers' queues, and the gain over equal batches."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from hpcps.core.units import format_seconds
from hpcps.telemetry.findings import Diagnosis, WorkerTimes
from hpcps.telemetry.reader import RunEvents

__all__ = ["balances", "estimated_gain", "queue_lengths", "step_times"]

_MAX_SERVERS = 4
"""Servers in the text; those with the longest queues."""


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
        return f"0 pushes, because no server updates dense parameters in this run{others}"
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
        return f"none, batch sizes are equal; balancing could gain up to {diagnosis.s_star:.2f} times (estimated)"
    size = statistics.fmean(worker.num_samples for worker in workers)
    step_s = max(_compute_s(run, worker, size) for worker in workers) + min(worker.idle_s for worker in workers)
    equal_per_s = size * len(workers) / step_s
    return (
        f"{diagnosis.samples_per_s / equal_per_s:.2f} times, estimated from the workers' speeds"
        f" ({diagnosis.samples_per_s:,.0f} versus {equal_per_s:,.0f} samples/s); to measure the gain, pass a second"
        " run made with --heterogeneous off"
    )


def _compute_s(run: RunEvents, worker: WorkerTimes, size: float) -> float:
    """A worker's compute time at another batch size: scaled by the latest fit, or else in proportion."""
    fixed_samples = 0.0
    if run.capacities and worker.rank in (fit := run.capacities[-1]).workers:
        index = fit.workers.index(worker.rank)
        if fit.per_sample_s[index] > 0:
            fixed_samples = max(0.0, fit.fixed_s[index]) / fit.per_sample_s[index]
    return worker.compute_s * (fixed_samples + size) / (fixed_samples + worker.num_samples)
