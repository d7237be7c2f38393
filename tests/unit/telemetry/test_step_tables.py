"""Steps of long runs: JSON lines first, then HDF5 tables that are readable at any time."""

from __future__ import annotations

import errno
import logging
import os
import stat
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import h5py
import pytest

from hpcps.core.config import RunConfig
from hpcps.core.events import RunEvent, StepEvent, TraceEvent
from hpcps.errors import DataError
from hpcps.telemetry import event_log as metrics
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import archive_previous_run
from hpcps.telemetry.reader import RunReader, read_run


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """10 lines, then tables of 16, 32, 64, ... rows."""
    monkeypatch.setattr(metrics, "LINE_STEPS", 10)
    monkeypatch.setattr(metrics, "FIRST_ROWS", 16)


def begin(folder: Path, began_s: float = 1.0) -> EventLog:
    log = EventLog(folder, rank=1)
    log.write(RunEvent(began_s=began_s, role="worker", host="a", world_size=2, config=RunConfig()))
    return log


def train(log: EventLog, numbers: Iterable[int]) -> None:
    for number in numbers:
        log.write(
            StepEvent(
                step=number, epoch=2, num_samples=3 * number, compute_s=0.25, wait_s=0.5, step_s=0.75, staleness=1,
                push_bytes=5 << 32, pull_bytes=6, raw_bytes=7, num_rows=8, num_kept_rows=9, rows_wait_s=0.125,
            )
        )  # fmt: skip


def test_after_each_step_all_so_far_are_read(tmp_path: Path) -> None:
    reader = RunReader(tmp_path)
    with begin(tmp_path) as log:
        for number in range(1, 62):
            train(log, [number])
            assert reader.read().steps.step.tolist() == list(range(1, number + 1))
        assert not reader.read().is_finished
        log.end()
    run = reader.read()
    assert run.is_finished and len(run.runs) == 1
    alike = [name for name in run.steps.dtype.names if name not in ("t_s", "step", "num_samples")]
    assert len(set(run.steps[alike].tolist())) == 1, "a row says what a line says"
    assert run.steps.t_s.tolist() == sorted(set(run.steps.t_s))
    assert (tmp_path / "events-r001.jsonl").read_text().count('"event":"step"') == 10
    assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()} == {0o600}


def test_a_trace_may_be_the_first_line_of_a_later_read(tmp_path: Path) -> None:
    reader = RunReader(tmp_path)
    with begin(tmp_path) as log:
        reader.read()
        log.write(TraceEvent(trace="request-1", spans=(), lags_s={0: 0.5}))
    assert [each.lags_s for each in reader.read().traces] == [{0: 0.5}]


def test_plain_h5py_reads_a_table_while_it_is_written(tmp_path: Path) -> None:
    with begin(tmp_path) as log:
        train(log, range(1, 14))
        with h5py.File(tmp_path / "steps-r001-00.h5") as file:
            assert file["steps"]["num_samples"].tolist() == [33, 36, 39] + [0] * 13


def test_a_rank_that_is_killed_loses_no_step(tmp_path: Path) -> None:
    code = f"""
import itertools, pathlib, test_step_tables as here
log = here.begin(pathlib.Path({str(tmp_path)!r}))
here.train(log, range(1, 17_380))
print(flush=True)
here.train(log, itertools.count(17_380))"""  # the first table is about to be full
    with subprocess.Popen([sys.executable, "-c", code], cwd=Path(__file__).parent, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        child.kill()
    numbers = read_run(tmp_path).steps.step.tolist()
    assert len(numbers) >= 17_379 and numbers == list(range(1, len(numbers) + 1))


@pytest.mark.parametrize(("most", "firsts"), [(100, [901]), (300, [1, 451, 901]), (1000, range(1, 1000, 100))])
def test_of_many_steps_stretches_are_read(tmp_path: Path, most: int, firsts: list[int]) -> None:
    with begin(tmp_path) as log:
        train(log, range(1, 1001))
    wanted = [first + more for first in firsts for more in range(100)]
    assert read_run(tmp_path, most_steps=most).steps.step.tolist() == wanted


@pytest.mark.parametrize("puts_aside", [True, False])
def test_two_runs_never_mix(tmp_path: Path, puts_aside: bool) -> None:
    reader = RunReader(tmp_path)
    with begin(tmp_path) as log:
        train(log, range(1, 100))
    assert len(reader.read().steps) == 99
    if puts_aside:
        archive_previous_run(tmp_path, rank=1, world_size=2)
        [earlier] = tmp_path.iterdir()
        assert len(read_run(earlier).steps) == 99
    else:
        (tmp_path / "events-r001.jsonl").unlink()
    with begin(tmp_path, began_s=2.0) as log:
        train(log, range(1, 13))
    assert reader.read().steps.step.tolist() == list(range(1, 13))


def test_a_damaged_table_is_named(tmp_path: Path) -> None:
    with begin(tmp_path) as log:
        train(log, range(1, 13))
    os.truncate(tmp_path / "steps-r001-00.h5", 100)
    with pytest.raises(DataError, match=r"cannot read steps of '.*steps-r001-00.h5': .*; copy it again, or remove it"):
        read_run(tmp_path)


def test_a_full_disk_ends_the_events_and_not_the_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(metrics, "logger", logging.getLogger("heard"))
    with begin(tmp_path) as log:
        train(log, range(1, 13))
        monkeypatch.setattr(os, "pwrite", full)
        train(log, range(13, 20))
    assert caplog.messages == [
        f"cannot write events to {tmp_path}: No space left on device; training continues without them"
    ]
    assert len(read_run(tmp_path).steps) == 12
