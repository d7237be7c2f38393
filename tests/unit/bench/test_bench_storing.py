"""From each benchmark's command line to the performance page, with made-up measurements. Runs no job."""

from __future__ import annotations

import importlib
import itertools
import math
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import converge
import pytest
import storing
import torch
from performance_page import placeholder_texts
from race import Result
from result_tables import read_tables
from stored_runs import read_cases

Bench = Callable[..., dict[str, str]]
TWICE = "2.00 (2.00 to 2.00)"


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Runs a command with some names of its module replaced; returns the page's tables and cells."""
    monkeypatch.setattr(storing, "RESULTS", tmp_path)
    monkeypatch.setenv("HPCPS_NET_NAME", "hpcps")  # stale.py sets it

    def run(command: str, **replaced: object) -> dict[str, str]:
        module = importlib.import_module(command.partition(" ")[0])
        monkeypatch.setattr(sys, "argv", command.split())
        for name, value in replaced.items():
            monkeypatch.setattr(module, name, value)
        with mock.patch.object(signal, "signal"):
            module.main()
        return placeholder_texts(read_tables(tmp_path))

    return run


def test_race(bench: Bench, tmp_path: Path) -> None:
    steps_s = itertools.count(1)
    bench("race --courses mixed", run_once=lambda *_: Result(step_s=1, peak_bytes=1, loss=0))
    bench("race --courses mixed --contestants torchrun --store")
    assert list(tmp_path.iterdir()) == []
    arguments = "--courses full-memory --contestants ddp,trainer,ddp --store"
    texts = bench(f"race {arguments}", run_once=lambda *_: Result(step_s=next(steps_s), peak_bytes=3, loss=math.nan))
    assert "`Trainer` script | DDP | 0.75 (0.50 to 0.83) |" in texts["rows"]
    runs = read_cases(tmp_path / "race.json")["full-memory"].runs
    assert [run.values for run in runs] == [{"step_s": step_s, "peak_bytes": 3} for step_s in range(1, 7)]
    assert runs[0].origin.command == f"make bench ONLY=race ARGS='{arguments}'"
    assert " cores of " in runs[0].origin.machine


def test_overhead(bench: Bench) -> None:
    texts = bench("overhead --cases tiny memory --store", measure=lambda _, arguments, key: 1 + ("hpcps" in arguments))
    assert texts["overhead"].count(f"/ DDP's | {TWICE} |") == 2


def test_real(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(_: str, name: str, **__: object) -> dict:
        return {"steps_s": [4, 1, 1] if name == "hpcps" else [4, 4, 4], "parameters": [], "s_star": 2}

    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1})
    texts = bench("real --pairs 3 --store", run=run, DATA=mock.MagicMock())
    assert texts["real"].count(f"| 4,000 (4,000 to 4,000) | {TWICE} |") == 10


def test_article(bench: Bench) -> None:
    seconds = {"ddp": 4, "ddp-tuned": 4, "gloo": 3, "alone": 1}
    assert bench("article --store", measure=lambda _, name, __: seconds.get(name, 2))["article"].count(TWICE) == 7


def test_recommender(bench: Bench) -> None:
    def measure(_: str, name: str, *__: object) -> dict:
        return dict.fromkeys(("step_s", "run_s", "job_bytes", "worker_bytes", "loss"), 1 if name == "hpcps" else 2)

    texts = bench("recommender --parts width-16 --store", measure=measure)
    assert texts["recommender.width-16.run_s.torchrec-malloc/hpcps"] == TWICE
    assert "3 or 5 runs" in texts["recommender"]


def test_mechanisms_in_parts(bench: Bench) -> None:
    seconds = iter([0, 1, 2, 3, 1, 0, 1, 4])  # each invocation begins with a warm-up

    def run(*_: object) -> mock.Mock:
        return mock.Mock(results=[{"seconds": next(seconds)}])

    assert bench("mechanisms --rows speed --seeds 1,2 --store", run_in_process=run)["mechanisms"] == ""
    assert "| 3.00 (2.00 to 4.00) | 1.75 |" in bench("mechanisms --rows speed --seeds 3 --store")["mechanisms"]


def test_host_loss(bench: Bench) -> None:
    seconds = itertools.cycle([10, 75, 20, 11, 49, 75, 12, 75, 22])
    texts = bench("host_loss --store", measure=lambda *_: next(seconds))
    assert texts["loss.kill.seconds.torchrun"] == "over 75.0 (49.0 to over 75.0)"
    assert texts["loss.cut.seconds.tuned"] == "22.0 (20.0 to over 75.0)"


def test_converge(bench: Bench, tmp_path: Path) -> None:
    def run_task(_: str, out: Path, __: object) -> None:
        out.mkdir(exist_ok=True)
        for name in ("alone", *converge.CONTESTANTS):
            curve = [(0.0, 2.0), (10.0, 1.5 if name == "ddp-powersgd" else 1.0)]
            torch.save({"curve": curve, "first": torch.zeros(1), "final": torch.ones(1)}, out / f"{name}-0.pt")

    texts = bench(f"converge --tasks flights --seeds 1 --runs 3 --store --out {tmp_path}", run_task=run_task)
    assert texts["converge.flights.seconds.ddp"] == "9.9 (9.9 to 9.9)"
    assert texts["converge.flights.seconds.ddp-powersgd"].startswith("over 10.0")


@pytest.mark.slow
def test_scale(bench: Bench) -> None:
    assert "| sync mode, mean step |" in bench("scale --workers 100 --modes sync --runs 3 --store")["scale"]


def test_stale_and_target_in_parts(bench: Bench, tmp_path: Path) -> None:
    def score(*_: object, by_samples: bool) -> dict:
        total_s = 10 if by_samples else 20
        curve = [(0, 0, 2), (400, total_s, 1)]
        return {"curve": curve, "num_steps": 400, "total_s": total_s, "closing_s": 0, "final_loss": 1}

    stale = f"stale --tasks mnist --courses two-sites --out {tmp_path}"
    bench(f"{stale} --contestants hybrid", score=score, launch=mock.Mock(), check_data=mock.Mock())
    bench(f"{stale} --contestants lossless,diloco --steps 8")
    assert bench(f"{stale} --judge --store")["stale"] == ""
    texts = bench(f"{stale} --contestants lossless --store")
    assert "| hpcps, hybrid mode | 10.0 (10.0 to 10.0) |" in texts["stale"]
    assert "DiLoCo" not in texts["stale"]
    ((run,), *_) = read_cases(tmp_path / "stale.json")["two-sites_mnist"].rounds("hybrid")
    assert run.origin.command.endswith("--contestants hybrid'")
    target = f"stale_rows --rows article_mnist --store --out {tmp_path}"
    assert TWICE in bench(target, check_data=mock.Mock(), least_step_s=lambda _: 1)["article"]


@pytest.mark.parametrize("command", ["converge --steps 8", "converge --tuned", "stale --steps 8"])
def test_another_workload_is_not_stored(bench: Bench, command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        bench(f"{command} --store")
    assert "cannot store runs with" in capsys.readouterr().err
