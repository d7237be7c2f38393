"""The metrics exported to TensorBoard and Prometheus, under the same names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from hpcps.core.events import ProgressEvent
from hpcps.telemetry.diagnosis import Diagnosis

__all__ = ["Gauge", "gauges"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Gauge:
    """A metric with a single value, or with one value per label value."""

    name: str
    doc: str
    label: str
    values: Mapping[str, float]


def gauges(progress: ProgressEvent, diagnosis: Diagnosis | None) -> list[Gauge]:
    """Return all known metrics. Units are spelled out, following the Prometheus convention."""
    single = [
        ("samples", "Samples trained on since the start", progress.num_samples),
        ("samples_per_second", "Total throughput of all workers", progress.samples_per_s),
        ("epoch", "Current epoch, from 1", progress.epoch + 1),
        ("done_ratio", "Fraction of the job's samples that are done", progress.done_frac),
        ("left_seconds", "Estimated time until the job ends", progress.left_s),
        ("staleness_versions", "Maximum gradient staleness", progress.staleness),
    ]
    logged = {name: value for name, value in progress.logged.items() if value is not None}
    labelled = [("logged", "Values passed to job.log, averaged over samples", "name", logged)]
    if diagnosis is not None:
        single += [
            ("efficiency_ratio", "Measured throughput over ideal throughput", diagnosis.reached_frac),
            ("s_star", "Maximum speedup of balanced over equal batch sizes", diagnosis.s_star),
        ]
        lost: dict[str, float] = {}
        for finding in (each for each in diagnosis.findings if each.lost_frac):
            lost[finding.kind] = lost.get(finding.kind, 0.0) + finding.lost_frac
        busy = {str(server): part for server, part in diagnosis.busy_frac.items()}
        ranks = [(str(worker.rank), worker) for worker in diagnosis.workers]
        labelled += [
            ("lost_ratio", "Fraction of the ideal throughput lost to a cause", "cause", lost),
            ("server_busy_ratio", "Fraction of the time that a server is busy", "server", busy),
            ("worker_samples", "Local batch size", "rank", {rank: each.num_samples for rank, each in ranks}),
            ("worker_compute_seconds", "Compute time per step", "rank", {rank: each.compute_s for rank, each in ranks}),
            ("worker_wait_seconds", "Wait time per step", "rank", {rank: each.idle_s for rank, each in ranks}),
        ]
    rows = [*((name, doc, "", {"": value}) for name, doc, value in single if value is not None), *labelled]
    return [Gauge(name=name, doc=doc, label=label, values=values) for name, doc, label, values in rows]
