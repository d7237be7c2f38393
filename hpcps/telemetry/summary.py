"""Diagnoses and checks a stored run from the steps of its steady state.

A worker's step belongs to the steady state if
    - it is not among the worker's first ``SETTLE_STEPS`` steps, and
    - it started at or after the first "shares" event whose reason does not begin with "warm-up", if there is one.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcps.core.config import RunConfig
from hpcps.core.units import counted, format_seconds
from hpcps.errors import DataError
from hpcps.telemetry.diagnosis import REPORTED_FRAC, SETTLE_STEPS, Evidence
from hpcps.telemetry.findings import STEP_FIELDS, Diagnosis, WorkerTimes
from hpcps.telemetry.reader import RunEvents

__all__ = ["Check", "balances", "compare_throughput", "diagnose", "gain", "queue_lengths", "step_times"]

MIN_STEPS = 20
"""Minimum number of steps per worker in a diagnosis."""


def diagnose(run: RunEvents) -> Diagnosis:
    """Diagnose a run from its steps since the last change of speeds, groups, codecs or routes.

    Raises:
        DataError: no step has samples.
    """
    changes = (*run.changes, *run.groupings, *run.codecs, *run.moves, *run.exchanges[1:])
    settled_s = next((each.t_s for each in run.shares if not each.reason.startswith("warm-up")), float("-inf"))
    since_s = max([settled_s, *(change.t_s for change in changes)])
    steps = {}
    for rank, own in run.by_rank().items():
        late = own[(np.arange(len(own)) >= SETTLE_STEPS) & (own.t_s - own.step_s >= since_s)]
        some = late if len(late) >= MIN_STEPS else own[-min(MIN_STEPS, max(1, len(own) - 1)) :]
        steps[rank] = np.column_stack([some[name] for name in STEP_FIELDS])
    evidence = Evidence(run.runs[0].config if run.runs else RunConfig())
    for event in sorted(run.events, key=lambda event: event.t_s):
        evidence.note(event)
    diagnosis = evidence.diagnose(steps)
    if diagnosis is None:
        remedy = (
            "load batches with a DistributedLoader, which counts them"
            if steps
            else "train for more steps, or wait for them"
        )
        raise DataError(f"cannot diagnose run {str(run.folder)!r}: got no step with samples, need some; {remedy}")
    return diagnosis


# Checks that balancing works: step times, server queues, and the estimated or measured gain over equal batches.

_MAX_SERVERS = 4
"""Servers in the text; those with the longest queues."""
_MEASURED_FRAC = 1 / 3
"""The last steps of a run that count; the others are its warm-up."""
_MIN_STEPS = 3
_MAX_STEP_RATIO = 1.25
"""Of two workers' step times. Two workers that differ by this much would lose a tenth in one group."""
_MAX_BUSY_FRAC = 0.5
_CLEAR_GAIN = 1.1


class Check(NamedTuple):
    """The outcome of a check, and its evidence. ``is_met`` is None if the run cannot tell yet."""

    is_met: bool | None
    text: str

    @property
    def mark(self) -> str:
        """The outcome in words."""
        return {True: "met", False: "not met", None: "unknown"}[self.is_met]


def balances(run: RunEvents, diagnosis: Diagnosis) -> bool:
    """Whether the run's batches follow its workers' speeds."""
    return run.runs[0].config.heterogeneous and all(each.kind != "even" for each in diagnosis.findings)


def _is_limited_by(diagnosis: Diagnosis, *kinds: str) -> bool:
    """The checks take their verdict from the diagnosis, so that they cannot contradict it."""
    findings = diagnosis.findings
    return findings[0].kind != "balanced" and any(
        each.kind in kinds and each.lost_frac >= REPORTED_FRAC for each in findings
    )


def step_times(diagnosis: Diagnosis) -> Check:
    """Check that the workers' times are close. A group's members wait for each other, so compute times tell more."""
    computes_s = [worker.compute_s for worker in diagnosis.workers]
    steps_s = [worker.step_s for worker in diagnosis.workers]
    text = f"workers' step times: {_span(steps_s)}, of which {_span(computes_s)} is compute"
    if len(computes_s) > 1:
        text += f"; the longest compute time is {max(computes_s) / min(computes_s):.2f} times the shortest"
    has_straggler = _is_limited_by(diagnosis, "even", "shares", "memory", "slowest")
    return Check(max(steps_s) <= _MAX_STEP_RATIO * min(steps_s) and not has_straggler, text)


def _span(times_s: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys(format_seconds(pick(times_s)) for pick in (min, max)))


def queue_lengths(run: RunEvents, diagnosis: Diagnosis) -> Check:
    """Check that the servers keep up with the pushes and row requests."""
    name = "servers' queue length"
    is_met = max(diagnosis.busy_frac.values(), default=0.0) <= _MAX_BUSY_FRAC
    ranks = sorted({each.rank for each in run.runs if each.role == "server"} | {each.rank for each in run.servers})
    peaks = {ranks.index(each.rank): each.queue_max for each in run.servers}
    samples: dict[int, list[int]] = {}
    for load in run.loads:
        samples.setdefault(load.server, []).append(load.queue)
        peaks[load.server] = max(peaks.get(load.server, 0), load.queue)
    if not peaks:
        return Check(None, f"{name}: not reported yet")
    if not any(each.num_pushes for events in (run.loads, run.servers) for each in events):
        others = f" (other messages: at most {max(peaks.values())})" if any(peaks.values()) else ""
        return Check(is_met, f"{name}: 0, because the workers update the dense parameters themselves{others}")
    parts = []
    for server in sorted(sorted(peaks, key=lambda server: -peaks[server])[:_MAX_SERVERS]):
        usual = f", usually up to {statistics.median_high(samples[server])}" if server in samples else ""
        busy = f", {diagnosis.busy_frac[server]:.0%} busy" if server in diagnosis.busy_frac else ""
        parts.append(f"server {server} at most {peaks[server]}{usual}{busy}")
    if len(peaks) > _MAX_SERVERS:
        parts.append(f"{len(peaks) - _MAX_SERVERS} more with shorter or equal queues")
    return Check(is_met and not _is_limited_by(diagnosis, "server", "groups"), f"{name}: {'; '.join(parts)}")


def gain(run: RunEvents, diagnosis: Diagnosis, measured: tuple[str, float] | None = None) -> Check:
    """Check that the throughput is clearly above that of equal batches, unless the workers are too alike for that.

    Args:
        run: the run.
        diagnosis: its diagnosis.
        measured: the description and the samples per second of a run with equal batches. Without one, that throughput
            is estimated for sync mode, at the communication time of this run.
    """
    name = "gain over equal batches"
    workers, s_star = diagnosis.workers, diagnosis.s_star
    needed = min(_CLEAR_GAIN, s_star / _CLEAR_GAIN)
    if len(workers) == 1:
        return Check(True, f"{name}: none, with one worker")
    if not balances(run, diagnosis):
        text = f"{name}: none, no work moves; balancing could gain up to {s_star:.2f} times (estimated)"
        return Check(needed <= 1, text)
    size = statistics.fmean(worker.num_samples for worker in workers)
    step_s = max(_compute_s(run, worker, size) for worker in workers) + min(worker.idle_s for worker in workers)
    source, equal_per_s = measured or ("estimated from the workers' speeds", size * len(workers) / step_s)
    ratio = diagnosis.samples_per_s / equal_per_s
    text = f"{name}: {ratio:.2f} times, {source} ({diagnosis.samples_per_s:,.0f} versus {equal_per_s:,.0f} samples/s)"
    if s_star < _CLEAR_GAIN:
        text += "; the workers are about equally fast"
    how = "run hpcps compare" if run.runs[0].config.ddp else "pass a second run made with --heterogeneous off"
    return Check(ratio >= needed, text if measured else f"{text}; to measure the gain, {how}")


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
