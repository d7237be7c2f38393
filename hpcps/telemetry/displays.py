"""The displays that a job's settings select: the console, TensorBoard and Prometheus."""

from __future__ import annotations

import logging
import os
import socket
import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from hpcps.core.config import LogConfig
from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.console import RELAY_VARIABLE, Console, is_terminal
from hpcps.telemetry.diagnosis import Diagnosis

__all__ = ["Display", "open_displays"]

logger = logging.getLogger(__name__)


MAX_RANKS = 8
"""With more ranks than this, only the minimum, median and maximum are written."""


class Display(Protocol):
    """Shows the progress of a job."""

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        """Show new progress. The diagnosis is None during the warm-up."""

    def close(self) -> None:
        """Release resources at the end of the job."""


def open_displays(config: LogConfig, *, is_alone: bool, restarts: bool = False) -> list[Display]:
    """Open the displays that the settings select.

    Args:
        config: the log settings.
        is_alone: there is no launcher between this process and the terminal.
        restarts: the job restarts automatically, possibly on another host, so a failing display is only a warning.

    Raises:
        LaunchError: a library is missing, a directory is not writable, or a port is in use.
    """
    is_relayed = RELAY_VARIABLE in os.environ and not is_terminal()
    displays: list[Display] = [Console(is_live=is_alone, is_relayed=is_relayed, plain_s=30 * config.progress_s)]
    for kind, place in ((TensorBoard, config.tensorboard), (Prometheus, config.prometheus)):
        try:
            displays += [kind(place)] if place else []
        except LaunchError as error:
            if not restarts:
                raise
            logger.warning("%s; the job continues without it", error)
    return displays


# The metrics exported to TensorBoard and Prometheus, under the same names.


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


# TensorBoard scalars, indexed by samples trained on, so that batch sizes compare and resumed runs continue a curve.


class TensorBoard:
    """Writes a TensorBoard event file into a directory.

    Raises:
        LaunchError: tensorboard is not installed, or the directory is not writable.
    """

    def __init__(self, folder: str) -> None:
        self._what = f"cannot write scalars to {folder!r}"
        try:
            from tensorboard.summary import Writer

            self._writer = Writer(folder if "://" in folder else os.path.abspath(folder))
        except ImportError as error:
            raise LaunchError(
                f"{self._what}: {error}; run pip install tensorboard, or leave out --tensorboard"
            ) from error
        except OSError as error:
            raise LaunchError(f"{self._what}: {error.strerror}; pass another directory to --tensorboard") from error

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        if self._writer is None:
            return
        try:
            for gauge in gauges(progress, diagnosis):
                values = gauge.values
                all_ = gauge.values.values()
                if gauge.label == "rank" and len(values) > MAX_RANKS:
                    values = {"least": min(all_), "median": statistics.median(all_), "most": max(all_)}
                for key, value in values.items():
                    tag = f"{gauge.name}/{key}" if key else f"job/{gauge.name}"
                    self._writer.add_scalar(tag, value, progress.num_samples)
            self._writer.flush()
        except OSError as error:
            logger.warning("%s: %s; the job continues without TensorBoard", self._what, error.strerror)
            self._writer = None

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None


# Serves Prometheus metrics from a thread, on loopback unless a host is given.


class Prometheus:
    """Serves the latest metrics at ``PORT`` or ``HOST:PORT``.

    Raises:
        LaunchError: prometheus-client is not installed, or the port cannot be bound.
    """

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        host = host or "127.0.0.1"
        what = f"metrics at http://{host}:{port}/metrics on {socket.gethostname()}"
        self._last: ProgressEvent | None = None
        self._gauges: list[Gauge] = []
        try:
            from prometheus_client import CollectorRegistry, start_http_server

            registry = CollectorRegistry()
            registry.register(self)
            self._server, _ = start_http_server(int(port), host.strip("[]"), registry)
        except ImportError as error:
            remedy = "run pip install prometheus-client, or leave out --prometheus"
            raise LaunchError(f"cannot serve {what}: {error}; {remedy}") from error
        except OSError as error:
            raise LaunchError(f"cannot serve {what}: {error.strerror}; pass another port to --prometheus") from error
        logger.info("%s", what)

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        self._last = progress.after(self._last)
        self._gauges = gauges(self._last, diagnosis)

    def collect(self) -> Iterator[Any]:
        """Yield the metrics; the HTTP thread calls this."""
        from prometheus_client.core import GaugeMetricFamily

        for gauge in self._gauges:
            family = GaugeMetricFamily(f"hpcps_{gauge.name}", gauge.doc, labels=[gauge.label] if gauge.label else [])
            for key, value in gauge.values.items():
                family.add_metric([key], value)
            yield family

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
