"""Jobs whose ranks are killed at any moment, again and again, end as if nothing had happened.

HPCPS_CHAOS_KILLS says how many are killed in all; `make chaos` kills 200.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import sys
import time

import pytest
import torch
from launching import Job, RunMpi, processes

KILLS = int(os.environ.get("HPCPS_CHAOS_KILLS", "15"))
KILLS_A_JOB = 3
CASES = [
    ("sync", 4, 1),
    ("hybrid --local-steps off", 5, 1),
    ("hybrid --local-steps 4 --sync-group-size 2", 6, 2),
    ("async", 4, 2),
    ("sync", 4, 2),
]
"""Mode with its flags, ranks, servers among them."""

SCRIPT = """
import hashlib, json, os, sys, time
import torch
from torch import nn
import hpcps.torch as ht

EPOCHS, SAMPLES = 4, 1210

class Seen:
    def __init__(self):
        self.counts = torch.zeros(EPOCHS, SAMPLES)
    def state_dict(self):
        return {"counts": self.counts}
    def load_state_dict(self, state):
        self.counts = state["counts"]

torch.manual_seed(3)
x = torch.randn(SAMPLES, 8)
with ht.init() as job:
    model = nn.Sequential(nn.Linear(8, 20), nn.BatchNorm1d(20), nn.Dropout(0.1), nn.Tanh(), nn.Linear(20, 1))
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(x, x.sum(1), torch.arange(SAMPLES)), 12, job)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 600)
    seen = Seen()
    job.checkpoint(seen=seen, schedule=schedule)
    for epoch in job.epochs(EPOCHS):
        for x, y, index in loader:
            optimizer.zero_grad()
            (model(x).squeeze(1) - y).square().mean().backward()
            optimizer.step()
            schedule.step()
            seen.counts[epoch, index] += 1
            time.sleep(0.005)
    model.eval()
    x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(1))
    loss = float((model(x).squeeze(1) - x.sum(1)).square().mean().detach())
    data = b"".join(value.numpy().tobytes() for value in model.state_dict().values())
    torch.save(seen.counts, f"seen-{sys.argv[1]}-{job.rank}")
    if job.is_first:
        print("result", json.dumps([hashlib.sha256(data).hexdigest(), loss]), flush=True)
"""


def result(job: Job) -> list[object]:
    assert job.rc == 0, job.output
    found = [line for line in job.output.splitlines() if line.startswith("result ")]
    assert len(set(found)) == 1, job.output  # a rank may die after it was printed
    values: list[object] = json.loads(found[0].removeprefix("result "))
    return values


@pytest.fixture(scope="module")
def undisturbed() -> dict[int, list[object]]:
    """The result of each case without kills, which all of its jobs must reach."""
    return {}


@pytest.mark.slow
@pytest.mark.timeout(400)  # each death costs a start of all ranks
@pytest.mark.parametrize("number", range(-(-KILLS // KILLS_A_JOB)))
def test_killed_ranks_change_nothing(run_mpi: RunMpi, undisturbed: dict[int, list[object]], number: int) -> None:
    case = number % len(CASES)
    mode, num_ranks, num_servers = CASES[case]
    dice = random.Random(number)
    script = run_mpi.script(SCRIPT)
    common = [
        "--sync-mode",
        *mode.split(),
        "--server-num",
        str(num_servers),
        "--checkpoint-every",
        "15",
        "--checkpoint-dir",
    ]
    if case not in undisturbed:
        undisturbed[case] = result(run_mpi.launch(num_ranks, *common, "whole", script, "whole"))
    whole = undisturbed[case]
    command = [sys.executable, "-m", "hpcps", "launch", "-n", str(num_ranks), "--restarts", str(KILLS_A_JOB)]
    child, mark = run_mpi.start([*command, *common, "killed", script, "killed"])
    for _ in range(KILLS_A_JOB):
        ranks: list[int] = []
        while len(ranks) < num_ranks and child.poll() is None:
            time.sleep(0.05)
            ranks = [pid for pid, line in processes(mark).items() if "hpcps run" in line and "prte" not in line]
        time.sleep(dice.uniform(0.0, 8.0))
        if child.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # the ranks of a finished job exit before their launcher
                os.kill(dice.choice(ranks), signal.SIGKILL)
            time.sleep(0.5)
    digest, loss = result(run_mpi.finish(child, mark, timeout_s=120.0))
    counts = [torch.load(path) for path in run_mpi.folder.glob("seen-killed-*")]
    assert len(counts) == num_ranks - num_servers
    assert torch.equal(sum(counts), torch.ones_like(counts[0]))
    if mode == "sync":
        assert digest == whole[0]
    assert loss == pytest.approx(whole[1], rel=0.5, abs=0.01)
