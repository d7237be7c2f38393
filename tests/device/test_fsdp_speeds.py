"""An FSDP2 script under ``hpcps launch --ddp`` on mock devices, whose compute stream waits for the other worker."""

from __future__ import annotations

import json
import statistics
import sys
from pathlib import Path

import pytest
import standin
from launching import RunMpi

SCRIPT = Path(__file__).with_name("fsdp_script.py")


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize(("case", "least", "most"), [("speed", 46, 50), ("memory", 36, 42)])
def test_sizes_follow_the_true_speeds_within_the_memory(
    case: str, least: int, most: int, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    runner = RunMpi(tmp_path)
    request.addfinalizer(runner.end)
    words = [sys.executable, "-m", "hpcps", "launch", "--worker-num", "2", "--ddp", str(SCRIPT), case]
    job = runner.finish(*runner.start(words, standin.JOB_VARIABLES), timeout_s=110)
    assert job.rc == 0, job.output
    sizes = json.loads((tmp_path / "worker0.json").read_text())
    assert all(least <= size <= most for size in sizes[-8:]), sizes
    lines = [line for path in sorted(tmp_path.rglob("*.jsonl")) for line in path.read_text().splitlines()]
    steps = [event for event in map(json.loads, lines) if event.get("event") == "step" and event["step"] > 3]
    for worker, sample_s in enumerate([0.002, 0.006]):
        measured_s = [step["compute_s"] / step["num_samples"] for step in steps if step["rank"] == worker + 1]
        assert statistics.median(measured_s) == pytest.approx(sample_s, rel=0.02)
