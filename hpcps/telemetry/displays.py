"""The displays that a job's settings select: the console, experiment trackers and Prometheus."""

from __future__ import annotations

import logging
import os
import re
import socket
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Protocol

from hpcps.core.config import LogConfig
from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.console import RELAY_VARIABLE, Console, is_terminal
from hpcps.telemetry.findings import Diagnosis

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
        LaunchError: a library is missing, a tracker refuses the run, or a port is in use.
    """
    is_relayed = RELAY_VARIABLE in os.environ and not is_terminal()
    displays: list[Display] = [Console(is_live=is_alone, is_relayed=is_relayed, plain_s=30 * config.progress_s)]
    for name in (*_TRACKERS, "prometheus"):
        try:
            if place := getattr(config, name):
                displays.append(Scalars(name, place) if name in _TRACKERS else Prometheus(place))
        except LaunchError as error:
            if not restarts:
                raise
            logger.warning("%s; the job continues without it", error)
    return displays


# The metrics exported to the trackers and to Prometheus, under the same names.


Gauge = tuple[str, str, str, Mapping[str, float]]
"""A metric's name, description and label, and its value for each value of the label. The label may be empty."""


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
    return [*((name, doc, "", {"": value}) for name, doc, value in single if value is not None), *labelled]


# Experiment trackers. Scalars are indexed by samples trained on, so that batch sizes compare and resumed runs continue
# a curve. The clients send from threads of their own, because the caller is the first server. Each opens a run of its
# own, and leaves alone one that the script has opened in the same process.

Tracker = tuple[Callable[[dict[str, float], int], object], Callable[[], object]]
"""A function that writes scalars at a number of samples, and one that ends the run."""


def _tensorboard(folder: str) -> Tracker:
    from tensorboard.summary import Writer

    writer = Writer(folder if "://" in folder else os.path.abspath(folder))

    def write(scalars: dict[str, float], num_samples: int) -> None:
        for name, value in scalars.items():
            writer.add_scalar(name, value, num_samples)
        writer.flush()

    return write, writer.close


def _wandb(project: str) -> Tracker:
    import wandb

    run = wandb.init(project=project, reinit="create_new", settings=wandb.Settings(console="off"))
    run.define_metric("*", step_metric="job/samples")  # its own step must rise, but a resume repeats samples
    return lambda scalars, _: run.log(scalars), run.finish


def _mlflow(experiment: str) -> Tracker:
    import mlflow
    from mlflow.entities import Metric

    client = mlflow.MlflowClient()
    found = client.get_experiment_by_name(experiment)
    experiment_id = found.experiment_id if found else client.create_experiment(experiment)
    run_id = os.environ.get("MLFLOW_RUN_ID") or client.create_run(experiment_id).info.run_id

    def write(scalars: dict[str, float], num_samples: int) -> None:
        now_ms = int(1e3 * time.time())
        # MLflow would refuse the whole batch for a name such as recall@10.
        metrics = [Metric(re.sub(r"[^\w./ -]", "_", name), scalars[name], now_ms, num_samples) for name in scalars]
        client.log_batch(run_id, metrics, synchronous=False)

    return write, partial(client.set_terminated, run_id)


_TRACKERS = {"tensorboard": _tensorboard, "wandb": _wandb, "mlflow": _mlflow}
"""By the name of the setting, which is also that of the flag and of the library."""


class Scalars:
    """Writes the metrics to a tracker. Its client may raise anything, which must not end a job that is training.

    Raises:
        LaunchError: the library is not installed, or cannot open a run at ``place``.
    """

    def __init__(self, name: str, place: str) -> None:
        self._what = f"cannot write scalars to --{name} {place!r}"
        self._has_failed = False
        try:
            self._write, self._end = _TRACKERS[name](place)
        except Exception as error:
            remedy = f"run pip install {name}" if isinstance(error, ImportError) else "correct that"
            raise LaunchError(f"{self._what}: {error}; {remedy}, or leave out --{name}") from error

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        scalars = {}
        for name, _, label, values in gauges(progress, diagnosis):
            all_ = values.values()
            if label == "rank" and len(values) > MAX_RANKS:
                values = {"least": min(all_), "median": statistics.median(all_), "most": max(all_)}
            for key, value in values.items():
                scalars[f"{name}/{key}" if key else f"job/{name}"] = value
        self._call(partial(self._write, scalars, progress.num_samples))

    def close(self) -> None:
        self._call(self._end)

    def _call(self, action: Callable[[], object]) -> None:
        try:
            action()
        except Exception as error:
            if not self._has_failed:
                logger.warning("%s: %s; the job continues", self._what, error)
            self._has_failed = True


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

        for name, doc, label, values in self._gauges:
            family = GaugeMetricFamily(f"hpcps_{name}", doc, labels=[label] if label else [])
            for key, value in values.items():
                family.add_metric([key], value)
            yield family

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
