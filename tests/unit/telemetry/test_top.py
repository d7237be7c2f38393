"""``hpcps top`` in a real terminal, and without one."""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

import pytest
from made_runs import made_run, recorded, save
from terminal import terminal

from hpcps.cli.main import main
from hpcps.core.config import RunConfig
from hpcps.core.events import RunEvent
from hpcps.telemetry.event_log import EventLog


@pytest.mark.slow
def test_two_hundred_ranks_in_a_small_terminal_and_then_another_run(tmp_path: Path) -> None:
    speeds = [50.0 if rank == 137 else 100.0 for rank in range(1, 200)]
    folder = save(made_run(speeds, balanced=False, num_steps=30), tmp_path / "[red]run")
    with terminal([sys.executable, "-m", "hpcps", "top", str(folder)], tmp_path) as top:

        def ranks() -> list[int]:
            return [int(row[:4]) for row in top.rows if "s  █" in row and not row.startswith("rank")]

        top.wait(lambda: "workers: 199, by longest compute" in top.rows[-1] and ranks()[:2] == [137, 1])
        assert top.rows[0].startswith("[red]run: silent for ")
        assert "lost waiting for straggler rank 137" in top.rows[1]
        top.press("sss")
        top.wait(lambda: ranks()[:2] == [1, 2] and "by rank" in top.rows[-1])
        top.press("\x1b[F")  # End
        top.wait(lambda: ranks()[-1:] == [199] and "█ compute" in top.text)
        shutil.rmtree(folder)
        recorded("link", folder)
        top.wait(lambda: "ended after" in top.rows[0] and "rank 3's link" in top.rows[1] and ranks() == [1, 2, 3, 4])
        top.press("q")
        assert top.finish() == 0


@pytest.mark.slow
def test_without_a_terminal_it_is_printed_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["top", str(recorded("server", tmp_path / "run"))]) == 0
    title, diagnosis, *lines = capsys.readouterr().out.splitlines()
    assert title.startswith("run: ended after ") and title.endswith("6 ranks, sync mode")
    assert "for server 1, which is busy" in diagnosis
    assert [line.split()[:3] for line in lines[-4:]] == [
        [str(rank), f"hpcps-{rank + 1}", "100"] for rank in range(2, 6)
    ]


@pytest.mark.slow
def test_a_run_that_has_just_begun(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["top", str(tmp_path)]) == 1
    assert "hpcps top: cannot read run" in capsys.readouterr().err
    with EventLog(tmp_path, rank=0) as log:
        log.write(RunEvent(began_s=time.time(), role="server", host="a", world_size=3, config=RunConfig()))
    assert main(["top", str(tmp_path)]) == 0
    out = capsys.readouterr().out
    assert ": running for " in out and out.endswith("files of 1 of 3 ranks, sync mode\nno step yet\n")
