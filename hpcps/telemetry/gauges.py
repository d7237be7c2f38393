"""The numbers that TensorBoard and Prometheus get, under the same names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hpcps.core.events import ProgressEvent
from hpcps.telemetry.diagnosis import Diagnosis

__all__ = ["Gauge", "gauges"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Gauge:
    """One number, or one for each of what the label says."""

    name: str
    doc: str
    label: str
    values: Mapping[str, float]


def gauges(progress: ProgressEvent, verdict: Diagnosis | None) -> list[Gauge]:
    """All that is known; units are spelled out, as Prometheus wants them."""
    single = [
        ("samples", "Trained on since the start", progress.num_samples),
        ("samples_per_second", "Of all workers together", progress.samples_per_s),
        ("epoch", "The newest, from 1", progress.epoch + 1),
        ("done_ratio", "Part of all samples of the job", progress.done_frac),
        ("left_seconds", "Until the job ends", progress.left_s),
        ("staleness_versions", "The most that a gradient was late", progress.staleness),
    ]
    logged = {name: value for name, value in progress.logged.items() if value is not None}
    labelled = [("logged", "What the script gave to job.log, a mean over samples", "name", logged)]
    if verdict is not None:
        single += [
            ("efficiency_ratio", "Part of what this cluster can do", verdict.reached_frac),
            ("s_star", "The most that balancing can bring over equal shares", verdict.s_star),
        ]
        lost: dict[str, float] = {}
        for finding in (each for each in verdict.findings if each.lost_frac):
            lost[finding.kind] = lost.get(finding.kind, 0.0) + finding.lost_frac
        busy = {str(server): part for server, part in verdict.busy_frac.items()}
        ranks = [(str(worker.rank), worker) for worker in verdict.workers]
        labelled += [
            ("lost_ratio", "Part of the possible speed that a cause costs", "cause", lost),
            ("server_busy_ratio", "Part of the time that it works", "server", busy),
            ("worker_samples", "Of a step", "rank", {rank: each.num_samples for rank, each in ranks}),
            ("worker_compute_seconds", "Of a step", "rank", {rank: each.compute_s for rank, each in ranks}),
            ("worker_wait_seconds", "Of a step", "rank", {rank: each.idle_s for rank, each in ranks}),
        ]
    rows = [*((name, doc, "", {"": value}) for name, doc, value in single if value is not None), *labelled]
    return [Gauge(name=name, doc=doc, label=label, values=values) for name, doc, label, values in rows]
