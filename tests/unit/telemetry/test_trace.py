"""Traces: clock offsets are aligned, and a recorded trace shows the phases of each step in order."""

from __future__ import annotations

import itertools
import json
import random
from collections import defaultdict
from pathlib import Path

import pytest
from made_runs import recorded

from hpcps.cli.main import main
from hpcps.telemetry.trace import align


@pytest.mark.parametrize("seed", range(5))
def test_clock_offsets_are_found_within_the_reported_error(seed: int) -> None:
    rng = random.Random(seed)
    hosts_s = [0.0, *(rng.uniform(-1e6, 1e6) for _ in range(3))]
    true_s = [hosts_s[rank % 4] for rank in range(10)]
    lags_s: dict[int, dict[int, float]] = defaultdict(dict)
    for pair in itertools.product((0, 1), range(2, 10)):
        for rank, peer in (pair, pair[::-1]):
            lags_s[rank][peer] = true_s[rank] - true_s[peer] + rng.uniform(1e-5, 1e-3)
    clocks = align({**lags_s, 10: {0: 5.0}})
    assert sorted(clocks) == list(range(10)), "one way alone says nothing"
    assert all(abs(clock.ahead_s - true_s[rank]) <= clock.error_s < 4e-3 for rank, clock in clocks.items())
    assert clocks[4].ahead_s == clocks[8].ahead_s == 0, "they share the first one's host"


def test_a_recorded_trace(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = recorded("balanced", tmp_path / "run")
    assert main(["trace", str(folder)]) == 0
    assert " on 5 of 5 ranks, clocks aligned to within " in capsys.readouterr().out
    events = json.loads((folder / "trace.json").read_text())["traceEvents"]
    names = [each["args"]["name"] for each in events if each["name"] == "process_name"]
    assert names[:2] == ["rank 0: server on hpcps-1", "rank 1: worker on hpcps-2"]
    slices = [each for each in events if each["ph"] == "X"]
    assert {each["cat"] for each in slices} == {"step", "compute", "reduce", "push", "apply", "answer", "share", "wait"}
    steps = [each["name"] for each in slices if (each["cat"], each["pid"]) == ("step", 2)]
    assert steps == [f"step {number}" for number in range(50, 62)]
    assert all(a["ts"] + a["dur"] <= b["ts"] for a, b in itertools.pairwise(slices) if a["tid"] == b["tid"])
    assert main(["trace", str(folder), "--name", "step-5"]) == 1
    assert "cannot show trace 'step-5': there is none, need one of step-50;" in capsys.readouterr().err


def test_a_finished_run_cannot_be_traced(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["trace", str(recorded("model", tmp_path / "run"))]) == 1
    assert "run this command during training, or start the job with --trace-at STEP" in capsys.readouterr().err
