"""Jobs whose ranks are killed while they start, train and write a checkpoint end as if nothing had happened."""

from __future__ import annotations

import contextlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from lab_hosts import wait_until
from launching import Job, RunMpi, ranks_of
from soak import SOAK

KILLS = 200 if SOAK else 30
MOMENTS = ("start", "training", "training", "training", "checkpoint", "checkpoint")
"""Of the kills of one job."""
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


def freeze_in_checkpoint(folder: Path, ranks: list[int], *, older: set[Path]) -> bool:
    """Stop the ranks if they write a checkpoint right now."""
    if not set(folder.glob("step-*.partial")) - older:
        return False
    for pid in ranks:
        os.kill(pid, signal.SIGSTOP)
    if set(folder.glob("step-*.partial")) - older:
        return True
    for pid in ranks:
        os.kill(pid, signal.SIGCONT)
    return False


def kill_a_rank(run_mpi: RunMpi, mark: str, moment: str, dice: random.Random, *, num_ranks: int) -> None:
    folder = run_mpi.folder / "killed"
    num_restarts = run_mpi.output().count("; restarting it")
    older = set(folder.glob("step-*"))
    wait_until(lambda: len(ranks_of(mark)) == num_ranks, run_mpi.output)
    ranks = list(ranks_of(mark).values())
    if moment == "checkpoint":
        wait_until(lambda: freeze_in_checkpoint(folder, ranks, older=older), run_mpi.output, poll_s=0.001)
    elif moment == "training":
        wait_until(lambda: set(folder.glob("step-*[0-9]")) - older, run_mpi.output, poll_s=0.01)
        time.sleep(dice.uniform(0.0, 0.1))
    else:
        time.sleep(dice.uniform(0.0, 1.5))
    dice.shuffle(ranks)
    os.kill(ranks[0], signal.SIGKILL)
    for pid in ranks[1:]:
        with contextlib.suppress(ProcessLookupError):  # the launcher has ended it
            os.kill(pid, signal.SIGCONT)
    wait_until(lambda: run_mpi.output().count("; restarting it") > num_restarts, run_mpi.output)


@pytest.mark.slow
@pytest.mark.timeout(400)  # each death costs a start of all ranks
@pytest.mark.parametrize("number", range(-(-KILLS // len(MOMENTS))))
def test_killed_ranks_change_nothing(run_mpi: RunMpi, undisturbed: dict[int, list[object]], number: int) -> None:
    case = number % len(CASES)
    mode, num_ranks, num_servers = CASES[case]
    dice = random.Random(number)
    script = run_mpi.script(SCRIPT)
    common = ["--sync-mode", *mode.split(), f"--server-num={num_servers}", "--checkpoint-every=15", "--checkpoint-dir"]
    if case not in undisturbed:
        undisturbed[case] = result(run_mpi.launch(num_ranks, *common, "whole", script, "whole", timeout_s=120.0))
    whole = undisturbed[case]
    recovery = "--fault-tolerant" if number % 2 else f"--restarts={len(MOMENTS)}"
    command = [sys.executable, "-m", "hpcps", "launch", "-n", str(num_ranks), recovery]
    child, mark = run_mpi.start([*command, *common, "killed", script, "killed"])
    for moment in dice.sample(MOMENTS, len(MOMENTS)):
        kill_a_rank(run_mpi, mark, moment, dice, num_ranks=num_ranks)
    digest, loss = result(run_mpi.finish(child, mark, timeout_s=120.0))
    counts = [torch.load(path) for path in run_mpi.folder.glob("seen-killed-*")]
    assert len(counts) == num_ranks - num_servers
    assert torch.equal(sum(counts), torch.ones_like(counts[0]))
    if mode == "sync":
        assert digest == whole[0]
    assert loss == pytest.approx(whole[1], rel=0.5, abs=0.01)
