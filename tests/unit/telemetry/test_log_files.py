"""Log files, event files and the idle sleep of the progress thread."""

from __future__ import annotations

import json
import logging
import math
import socket
import stat
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from hpcps.core.config import RunConfig
from hpcps.core.events import RowsEvent, RunEvent, SummaryEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import DETAIL, archive_previous_run, open_logs, run_dir
from hpcps.transport.progress_thread import Backoff


@pytest.fixture
def clean_logger() -> Iterator[logging.Logger]:
    """The package's logger, put back as it was."""
    logger = logging.getLogger("hpcps")
    handlers, level, propagate = list(logger.handlers), logger.level, logger.propagate
    logger.handlers = []
    yield logger
    for handler in logger.handlers:
        handler.close()
    logger.handlers, logger.propagate = handlers, propagate
    logger.setLevel(level)


@pytest.mark.parametrize(
    ("setting", "world_size", "made"),
    [("", 1, None), ("", 2, "hpcps-run"), ("a/b", 1, "a/b"), ("a/b", 4, "a/b")],
)
def test_the_run_folder_is_private(
    setting: str, world_size: int, made: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    folder = run_dir(setting, world_size=world_size)
    assert (None if folder is None else str(folder)) == made
    if folder is not None:
        assert stat.S_IMODE((tmp_path / folder).stat().st_mode) == 0o700
        assert run_dir(setting, world_size=world_size) == folder
    else:
        assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("rank", "console"), [(3, ["info", "warning"]), (0, ["warning"])])
def test_the_console_shows_the_first_server_from_info_and_others_from_warning(
    rank: int, console: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str], clean_logger: logging.Logger
) -> None:
    for _ in range(2):  # a second call replaces the first
        open_logs(tmp_path, rank=rank, is_first=rank == 3, level="info")
    for level in ("debug", "info", "warning"):
        getattr(logging.getLogger("hpcps.part"), level)("text %s", level)
    logging.getLogger("hpcps.part").log(DETAIL, "text detail")
    lines = capsys.readouterr().err.splitlines()
    assert [line.split()[-1] for line in lines] == console
    assert all(f" hpcps rank {rank} on {socket.gethostname()}: text " in line for line in lines)
    path = tmp_path / f"rank-00{rank}.log"
    assert [line.split()[-1] for line in path.read_text().splitlines()] == ["info", "warning", "detail"]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def began(began_s: float) -> RunEvent:
    return RunEvent(began_s=began_s, role="worker", host="gpu-02", world_size=2, config=RunConfig())


def test_events_are_json_lines_with_time_and_rank(tmp_path: Path) -> None:
    with EventLog(tmp_path, rank=3) as events:
        events.write(SummaryEvent(values={"auc": np.float32(0.5), "loss": math.nan}))  # type: ignore[dict-item]
        events.write(RowsEvent(generation=2, reason="more"))
    events.close()
    path = tmp_path / "events-r003.jsonl"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    assert all(line.pop("t_s") > 1.6e9 for line in lines)
    assert lines == [
        {"event": "summary", "rank": 3, "values": {"auc": 0.5, "loss": None}},
        {"event": "rows", "rank": 3, "generation": 2, "reason": "more"},
    ]


def test_an_earlier_run_is_kept_in_a_folder_of_its_own(tmp_path: Path, clean_logger: logging.Logger) -> None:
    began_s = [1.7e9, 1.7e9 + 60, 1.7e9 + 120]
    for seconds in began_s:
        for rank in (0, 1):
            archive_previous_run(tmp_path, rank=rank, world_size=2)
            open_logs(tmp_path, rank=rank, is_first=not rank, level="info")
            with EventLog(tmp_path, rank=rank) as events:
                events.write(began(seconds))
    folders = sorted(path for path in tmp_path.iterdir() if path.is_dir())
    names = {"events-r000.jsonl", "events-r001.jsonl", "rank-000.log", "rank-001.log"}
    assert [{path.name for path in folder.iterdir()} for folder in folders] == [names, names]
    found = [json.loads((folder / "events-r001.jsonl").read_text())["began_s"] for folder in (*folders, tmp_path)]
    assert found == began_s


def test_a_link_in_the_folder_is_not_followed(tmp_path: Path, clean_logger: logging.Logger) -> None:
    (tmp_path / "precious").write_text("mine")
    for name in ("events-r000.jsonl", "rank-000.log"):
        (tmp_path / name).symlink_to(tmp_path / "precious")
    with pytest.raises(LaunchError, match="cannot write .*events-r000.jsonl'.*remove that path, or choose another"):
        EventLog(tmp_path, rank=0)
    with pytest.raises(LaunchError, match=r"cannot write .*rank-000.log'"):
        open_logs(tmp_path, rank=0, is_first=True, level="info")
    assert (tmp_path / "precious").read_text() == "mine"


def test_without_a_folder_nothing_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with EventLog(None, rank=0) as events:
        events.write(began(0.0))
    assert list(tmp_path.iterdir()) == []


# operations wait for the other side, data is on its way; longest sleep of a working rank, and at last
SLEEPS = [(False, False, 0.001, 0.010), (True, False, 200e-6, 0.010), (False, True, 200e-6, 200e-6)]


@pytest.mark.parametrize(("needs_polling", "has_inflight", "working_s", "last_s"), SLEEPS)
def test_idle_sleeps_grow_and_reset_on_activity(
    needs_polling: bool, has_inflight: bool, working_s: float, last_s: float
) -> None:
    backoff = Backoff(0.001)
    sleeps = [backoff.next_s(needs_polling=needs_polling, has_inflight=has_inflight) for _ in range(1000)]
    assert sleeps[:15] == [0.0] * 15
    working = sleeps[15:400]
    assert 0 < working[0] < 50e-6
    assert working == sorted(working)
    assert working[-1] == working_s
    assert sleeps[-1] == last_s, "an idle rank sleeps longer, and none is idle while data moves"
    backoff.reset()
    assert [backoff.next_s(needs_polling=needs_polling, has_inflight=has_inflight) for _ in range(32)] == sleeps[:32]


def test_there_is_no_polling_if_every_arrival_signals_the_wakeup_pipe() -> None:
    backoff = Backoff(0.001)
    backoff.has_wakeups = True

    def sleeps(number: int, *, needs_polling: bool = False, has_inflight: bool = True) -> list[float]:
        return [backoff.next_s(needs_polling=needs_polling, has_inflight=has_inflight) for _ in range(number)]

    assert sleeps(3) == [0.001, 0.002, 0.004]
    backoff.on_wakeup()
    assert sleeps(2) == [0.001, 0.002]
    assert sleeps(10)[-1] == 0.010
    assert sleeps(10, has_inflight=False)[-1] == 0.1
    backoff.reset()
    assert max(sleeps(100, needs_polling=True)) == 200e-6, (
        "an operation asks for the time, which does not signal the wakeup pipe"
    )


def test_after_a_wakeup_there_is_one_more_poll() -> None:
    backoff = Backoff(0.001)
    for _ in range(100):
        backoff.next_s(needs_polling=False, has_inflight=False)
    backoff.on_wakeup()
    assert [backoff.next_s(needs_polling=False, has_inflight=False) > 0 for _ in range(2)] == [False, True]
