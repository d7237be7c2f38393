"""DDP scripts under ``hpcps launch`` on mock devices of speeds 3:1, with a process group that behaves like NCCL's."""

from __future__ import annotations

import json
import statistics
import sys
from pathlib import Path

import pytest
import standin
from launching import RunMpi

SCRIPT = Path(__file__).with_name("ddp_script.py")
CASES = (
    "item accumulation all_reduce",
    "scaler SyncBatchNorm",
    "adapter handle checkpointing",
    "micro_batches",
    "plain",
    "item",
    "scaler",
    "accumulation",
    "SyncBatchNorm",
    "future",
    "barrier",
    "exchange item accumulation",
)
WAIT_ON_THE_HOST = {"item", "scaler", "SyncBatchNorm", "barrier", "exchange", "micro_batches"}
MOST_WAITS = 4
"""Per batch: one for the clock, one to read the buffer, and one each to send rows and their gradients."""


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("case", CASES)
def test_sizes_follow_the_true_speeds(case: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    habits = case.split()
    runner = RunMpi(tmp_path)
    request.addfinalizer(runner.end)
    words = [sys.executable, "-m", "hpcps", "launch", "--worker-num", "2", *([] if "adapter" in habits else ["--ddp"])]
    words += ["--set", f"comm.reduce={'servers' if 'exchange' in habits else 'torch'}", str(SCRIPT), *habits]
    job = runner.finish(*runner.start(words, standin.JOB_VARIABLES), timeout_s=110)
    assert job.rc == 0, job.output
    lines = [line for path in sorted(tmp_path.rglob("*.jsonl")) for line in path.read_text().splitlines()]
    steps = [event for event in map(json.loads, lines) if event.get("event") == "step" and event["step"] > 3]
    for worker, (size, sample_s) in enumerate([(48, 0.002), (16, 0.006)]):
        seen = json.loads((tmp_path / f"worker{worker}.json").read_text())
        print(f"{case}: worker {worker} has sizes {seen['sizes']}")
        assert seen["sizes"][-8:] == pytest.approx([size] * 8, abs=2)
        measured_s = [step["compute_s"] / step["num_samples"] for step in steps if step["rank"] == worker + 1]
        assert statistics.median(measured_s) == pytest.approx(sample_s, rel=0.02)
        if not WAIT_ON_THE_HOST.intersection(habits):
            waits = seen["num_waits"]
            assert statistics.median(waits[-back] - waits[-back - 1] for back in range(1, 16)) <= MOST_WAITS
