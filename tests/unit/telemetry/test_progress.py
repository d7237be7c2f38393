"""The progress line, and the same metrics in TensorBoard and Prometheus."""

from __future__ import annotations

import contextlib
import socket
import sys
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from prometheus_client.parser import text_string_to_metric_families
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tensorboard.util.tensor_util import make_ndarray
from terminal import terminal

from hpcps.coordinator.batch_sizes import Progress
from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.core.config import LogConfig, RunConfig
from hpcps.core.events import ProgressEvent
from hpcps.errors import ConfigError, LaunchError
from hpcps.protocol.batch_messages import StepReport
from hpcps.telemetry.console import fitted
from hpcps.telemetry.displays import open_displays
from hpcps.telemetry.event_log import EventLog


class Made:
    """A job in sync mode, of two epochs of 1,000 samples, by a clock of its own; each worker has 10 a step."""

    def __init__(self, compute_s: Sequence[float], *, step_s: float, **log: str) -> None:
        self.now_s, self._compute_s, self._step_s = 100.0, compute_s, step_s
        displays = open_displays(LogConfig(progress_s=1e-9, **log), is_alone=False)  # type: ignore[arg-type]
        self.meter = ProgressMeter(RunConfig(), EventLog(None, rank=0), displays=displays)
        self.progress = Progress(num_epochs=2, epoch_total=1000)
        self.now_s += 60  # the script reads its data
        self._ask(0)

    def _ask(self, batch_size: int, idle: int = 0) -> None:
        for rank, own_s in enumerate(self._compute_s, 1):
            num_samples = 0 if rank == idle else batch_size
            step = [self.now_s, num_samples, own_s, self._step_s - own_s, self._step_s, 8, 8, 0] if batch_size else []
            self.meter.count(
                StepReport(
                    rank=rank, loader=0, epoch=0, index=0, num_epochs=2, timed=[], logged=[], sums=[], weights=[],
                    staleness=0, num_samples=num_samples, step=step, sent_s=self.now_s + 50 * rank,
                )
            )  # fmt: skip
            self.progress.num_samples += num_samples

    def train(self, num_steps: int, *, idle: int = 0, logs: str = "loss") -> None:
        """Then it is time for a line."""
        for _ in range(num_steps):
            self.now_s += self._step_s
            self._ask(10, idle)
        self.progress.sums, self.progress.weights = {logs: 1.0}, {logs: 4.0}
        self.meter.show(self.progress, is_async=False)


@pytest.mark.parametrize(
    ("compute_s", "busy_frac", "said"),
    [
        ((0.097, 0.097), 0.01, "balanced: 97% of ideal throughput"),
        ((0.025, 0.1), 0.01, "60% lost to straggler rank 2"),
        ((0.07, 0.07), 0.28, "30% lost to server 0"),
        ((0.07, 0.07), 0.01, "30% lost to communication"),
    ],
)
def test_the_line_names_the_bottleneck(
    compute_s: tuple[float, ...], busy_frac: float, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    job = Made(compute_s, step_s=0.1)
    job.meter.evidence.exchange.note_load(0, busy_s=busy_frac, seconds=1.0)
    job.train(20)
    job.train(20)
    assert capsys.readouterr().err.splitlines() == [
        "hpcps: epoch 1/2, 20% done, 200 samples/s, loss 0.2500, ETA 8 s; warming up",
        f"hpcps: epoch 1/2, 40% done, 200 samples/s, loss 0.2500, ETA 6 s; {said}",
    ]


def test_a_worker_that_gets_no_more_samples_counts_no_more(capsys: pytest.CaptureFixture[str]) -> None:
    job = Made((0.1, 0.1), step_s=0.1)
    job.train(30)
    job.train(30, idle=2)
    assert [line.split(", ")[2] for line in capsys.readouterr().err.splitlines()] == ["200 samples/s", "100 samples/s"]


def test_steps_that_take_longer_than_a_line_have_their_true_rate(capsys: pytest.CaptureFixture[str]) -> None:
    job = Made((7.0, 7.0), step_s=8.0)
    for num_steps in (0, 1, 0, 0, 1):
        job.train(num_steps)
    assert [line.split(", ")[2] for line in capsys.readouterr().err.splitlines()] == ["2.50 samples/s"] * 2


@pytest.mark.parametrize(
    ("width", "shown"),
    [
        (
            108,
            "######------ 50% epoch 1/2, 18,950 samples/s, loss 0.4012, auc 0.7000, ETA 12 s; 31% lost to server 100",
        ),
        (79, "###--- 50% 18,950 samples/s, loss 0.4012, ETA 12 s; 31% lost to server 100"),
        (45, "###--- 50% ETA 12 s; 31% lost to server 100"),
        (19, "###--- 50% ETA 12 s"),
    ],
)
def test_a_live_line_fits_its_terminal(width: int, shown: str) -> None:
    event = ProgressEvent(
        num_samples=1, samples_per_s=18_950, logged={"loss": 0.4012, "auc": 0.7}, num_epochs=2, done_frac=0.5,
        left_s=12, verdict="31% lost to server 100",
    )  # fmt: skip
    assert fitted(event.line(), width, marks="#-") == shown


def test_a_job_of_unknown_length_has_no_bar() -> None:
    line = ProgressEvent(num_samples=1, samples_per_s=200, logged={}, epoch=2).line()
    assert fitted(line, 80) == "epoch 3, 200 samples/s; warming up"


@pytest.mark.slow
def test_the_launcher_draws_the_live_line_from_fields(tmp_path: Path) -> None:
    """Logged names may look like other fields, and the script's own lines like progress lines."""
    rank = """
import sys
from hpcps.core.events import ProgressEvent
from hpcps.core.config import LogConfig
from hpcps.telemetry.displays import open_displays
[console] = open_displays(LogConfig(), is_alone=False)
print("hpcps: epoch 9, 9 samples/s; mine", file=sys.stderr)
for done_frac in (0.25, 0.5):
    console.show(ProgressEvent(num_samples=1, samples_per_s=20, logged={"a; b, 9% done": 1}, done_frac=done_frac), None)
input()"""
    launcher = """
import os, subprocess, sys
from hpcps.telemetry.console import RELAY_VARIABLE, relay
relay(subprocess.Popen(sys.argv[1:], env={**os.environ, RELAY_VARIABLE: "1"}, stderr=subprocess.PIPE))"""
    rest = "20 samples/s, a; b, 9% done 1.0000; warming up"
    with terminal([sys.executable, "-c", launcher, sys.executable, "-c", rank], tmp_path, rows=6) as seen:
        seen.wait(lambda: seen.rows[-1].endswith(f"░ 50% epoch 1, {rest}"))
        seen.press("\n")
        assert seen.finish() == 0
    assert list(filter(None, seen.rows)) == ["hpcps: epoch 9, 9 samples/s; mine", f"hpcps: epoch 1, 50% done, {rest}"]


@pytest.mark.parametrize(("num_workers", "slowest"), [(2, "2"), (20, "most")])
def test_tensorboard_reads_the_scalars_while_it_trains(tmp_path: Path, num_workers: int, slowest: str) -> None:
    job = Made([0.0625] * (num_workers - 1) + [0.125], step_s=0.125, tensorboard=str(tmp_path))
    with contextlib.closing(job.meter):
        job.train(20)
        job.train(20)
        board = EventAccumulator(str(tmp_path)).Reload()

    def curve(tag: str) -> list[tuple[float, float]]:
        return [(each.step / num_workers, float(make_ndarray(each.tensor_proto))) for each in board.Tensors(tag)]

    assert curve("logged/loss") == [(200, 0.25), (400, 0.25)]
    assert curve("job/samples_per_second")[-1] == (400, 80 * num_workers)
    assert curve(f"worker_compute_seconds/{slowest}") == [(400, 0.125)]


@pytest.mark.slow
def test_prometheus_reads_the_page_on_loopback_alone() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(
            LaunchError, match=rf"cannot serve metrics at .*:{port}/.*in use; pass another port to --prom"
        ):
            Made((0.1,), step_s=0.1, prometheus=str(port))
        assert len(open_displays(LogConfig(prometheus=str(port)), is_alone=False, restarts=True)) == 1
    job = Made((0.025, 0.1), step_s=0.1, prometheus=str(port))
    with contextlib.closing(job.meter):
        job.train(20, logs="seldom")
        job.train(20)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            f"http://127.0.0.1:{port}/metrics"
        ) as page:
            families = list(text_string_to_metric_families(page.read().decode()))
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", port))
    found = {(each.name, *each.labels.items()): each.value for family in families for each in family.samples}
    assert found["hpcps_samples",] == 800
    assert found["hpcps_logged", ("name", "seldom")] == 0.25
    assert found["hpcps_lost_ratio", ("cause", "shares")] == pytest.approx(0.6)
    assert found["hpcps_worker_wait_seconds", ("rank", "1")] == pytest.approx(0.075)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))


@pytest.mark.parametrize(
    ("setting", "module"),
    [
        ("tensorboard", "tensorboard.summary"),
        ("wandb", "wandb"),
        ("mlflow", "mlflow"),
        ("prometheus", "prometheus_client"),
    ],
)
def test_a_missing_library_is_reported_at_the_start(setting: str, module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(LaunchError, match=f"run pip install {setting}.*, or leave out --{setting}"):
        Made((0.1,), step_s=0.1, **{setting: "9400"})


def test_a_failing_tracker_costs_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    job = Made((0.1,), step_s=0.1, tensorboard=str(tmp_path))
    monkeypatch.setattr("tensorboard.summary.Writer.flush", Mock(side_effect=OSError("disk full")))
    with contextlib.closing(job.meter):
        job.train(20)
        job.train(20)
    assert caplog.text.count("disk full; the job continues") == 1


@pytest.mark.parametrize("address", ["train.py", "0", "70000", "host:"])
def test_an_invalid_port_is_refused(address: str) -> None:
    with pytest.raises(ConfigError, match="cannot accept log.prometheus: got .*, need PORT or HOST:PORT"):
        LogConfig(prometheus=address)


def test_half_a_line_of_the_script_outlives_the_live_one(tmp_path: Path) -> None:
    code = """
from hpcps.core.events import ProgressLine
from hpcps.telemetry.console import Console
console = Console(is_live=True)
for number in range(9):
    print("evaluates ...", end="", flush=True)
    console.show_line(ProgressLine(epoch=f"epoch {number}", throughput="1 samples/s", diagnosis="warming up"))
    print(number, flush=True)"""
    with terminal([sys.executable, "-c", code], tmp_path, rows=6) as seen:
        assert seen.finish() == 0
    own = [f"evaluates ...{number}" for number in range(5, 9)]
    assert seen.rows == [*own, "hpcps: epoch 8, 1 samples/s; warming up", ""]


def test_samples_in_a_first_report_have_no_throughput(capsys: pytest.CaptureFixture[str]) -> None:
    """A DDP script first reports after a step, whose start the server does not know."""
    meter, progress = ProgressMeter(RunConfig(), EventLog(None, rank=0)), Progress()
    for index, sent_s in enumerate((100.0, 102.0)):
        rest = {"timed": [], "logged": [], "sums": [], "weights": [], "staleness": 0, "num_epochs": 0}
        meter.count(StepReport(rank=1, loader=0, epoch=0, index=index, num_samples=32, sent_s=sent_s, **rest))
        progress.num_samples += 32
        meter.show(progress, is_async=False)
    (line,) = capsys.readouterr().err.splitlines()
    assert " 16" in line and "samples/s" in line


def test_a_file_gets_the_first_line_one_a_minute_and_the_last(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    (console,) = open_displays(RunConfig().log, is_alone=False)
    for now_s in range(0, 100, 2):
        monkeypatch.setattr("hpcps.telemetry.console.time", SimpleNamespace(monotonic=lambda at=now_s: at))
        console.show(ProgressEvent(num_samples=1, samples_per_s=1, logged={}, epoch=now_s), None)
    console.close()
    console.close()
    assert [line.split()[2] for line in capsys.readouterr().err.splitlines()] == ["1,", "61,", "99,"]
