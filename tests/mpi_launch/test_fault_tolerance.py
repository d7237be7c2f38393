"""A rank dies, and the others resume from the newest checkpoint, in the same processes."""

from __future__ import annotations

import os
import random
import re
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from launching import Job, RunMpi, processes

from hpcps.checkpoint.directory import CheckpointDirectory
from hpcps.launch.mpirun import find_launcher

needs_open_mpi = pytest.mark.skipif(
    find_launcher(os.environ).kind != "openmpi5", reason="other launchers end all ranks with one"
)

KILLS = int(os.environ.get("HPCPS_CHAOS_KILLS", "12"))
MODES = [("sync", 2), ("hybrid", 1), ("async", 2), ("sync", 1)]
"""And servers."""

SCRIPT = """
import os, time
import torch
import hpcps.torch as ht

EPOCHS, SAMPLES = int(os.environ.get("EPOCHS", "3")), 1202

class Table(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.rows = torch.nn.Parameter(torch.zeros(SAMPLES))

with ht.init() as job:
    model = Table()
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job, loss="sum")
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.arange(SAMPLES)), 12, job)
    print(f"begins {os.getpid()} {job.rank}", flush=True)
    for epoch in job.epochs(EPOCHS):
        for (index,) in loader:
            optimizer.zero_grad()
            model.rows[index].sum().backward()
            optimizer.step()
            time.sleep(0.01)
    if job.is_first:
        rows = model.rows.detach()
        print(f"result {job.num_workers} {rows.min():.6f} {rows.mean():.6f} {rows.max():.6f}", flush=True)
"""
"""Each time that a sample is trained on moves its number by 1."""


def ranks(mark: str) -> dict[int, int]:
    """Pid of each rank, by the launcher's number of it."""
    found = {}
    for pid, line in processes(mark).items():
        if "hpcps run" in line and "prte" not in line and "mpirun" not in line:
            for variable in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                if variable.startswith(b"OMPI_COMM_WORLD_RANK="):
                    found[int(variable.partition(b"=")[2])] = pid
    return found


def copies_of(folder: Path) -> list[Path]:
    """Complete in-memory checkpoints on this host, of a job that saves itself in a folder."""
    mark = folder / "saved" / "copies"
    home = CheckpointDirectory(folder / "saved").memory_dir() if mark.exists() else "none"
    return list(Path("/dev/shm").glob(f"{home}/*/*/index.json"))


def kill_in_turn(run_mpi: RunMpi, victims: list[int], *flags: str, num_ranks: int, later_s: Sequence[float]) -> Job:
    """Kill a rank each time that the job has begun and a checkpoint more is there, or a little later."""
    command = [sys.executable, "-m", "hpcps", "launch", "-n", str(num_ranks), "--survive", *flags]
    command += ["--checkpoint-dir", "saved", "--checkpoint-every", "20", run_mpi.script(SCRIPT)]
    child, mark = run_mpi.start(command)
    known: set[str] = set()
    end_s = time.monotonic() + 100
    for number, (victim, more_s) in enumerate(zip(victims, later_s, strict=True)):
        while child.poll() is None and time.monotonic() < end_s:
            there = {path.name for path in run_mpi.folder.glob("saved/step-*[0-9]")}
            if there - known and run_mpi.output().count("hpcps: resuming from") == number:
                break
            time.sleep(0.05)
        known = {path.name for path in run_mpi.folder.glob("saved/step-*")}
        time.sleep(more_s)
        if child.poll() is None:
            os.kill(ranks(mark)[victim], signal.SIGKILL)
    return run_mpi.finish(child, mark, timeout_s=100.0)


@pytest.mark.slow
@needs_open_mpi
@pytest.mark.timeout(240)
@pytest.mark.parametrize("victims", [[2], [0], [3, 1]], ids=["a worker", "the server", "two workers"])
def test_the_surviving_ranks_resume(run_mpi: RunMpi, victims: list[int]) -> None:
    job = kill_in_turn(run_mpi, victims, num_ranks=4, later_s=[0.0] * len(victims))
    assert job.rc == 0, job.output
    assert f"result {3 - len(victims)} -3.000000 -3.000000 -3.000000" in job.output
    assert job.output.count("was lost (killed, or its host failed); the others run the script") == len(victims)
    assert job.output.count("hpcps: resuming from") == len(victims)
    begun = [line.split()[1] for line in job.output.splitlines() if line.startswith("begins ")]
    assert len(begun) > len(set(begun)), "none began again in its own process"
    assert job.wait_until_gone(5.0) == []


@pytest.mark.slow
@needs_open_mpi
@pytest.mark.timeout(240)
@pytest.mark.parametrize("number", range(-(-KILLS // 10)))
def test_the_survivors_resume_whichever_rank_dies_and_whenever(run_mpi: RunMpi, number: int) -> None:
    """Until two are left; a late gradient counts less, but later ones compensate for it."""
    dice = random.Random(number)
    mode, num_servers = MODES[number % len(MODES)]
    victims = dice.sample(range(5), 3)
    flags = ["--sync-mode", mode, "--server-num", str(num_servers)]
    job = kill_in_turn(run_mpi, victims, *flags, num_ranks=5, later_s=[dice.uniform(0.0, 0.5) for _ in victims])
    assert job.rc == 0, job.output
    found = re.search(r"^result \d (\S+) (\S+) (\S+)$", job.output, re.MULTILINE)
    assert found is not None, job.output
    assert float(found[2]) == pytest.approx(-3.0, rel=0.03)
    assert mode != "sync" or float(found[1]) == float(found[3]) == -3.0


@pytest.mark.slow
@needs_open_mpi
@pytest.mark.timeout(240)
def test_in_memory_checkpoints_save_steps_that_are_not_on_disk(run_mpi: RunMpi) -> None:
    command = [sys.executable, "-m", "hpcps", "launch", "-n", "4", "--server-num", "2", "--survive", "--replicas", "1"]
    command += ["--checkpoint-dir", "saved", "--checkpoint-every", "1h", run_mpi.script(SCRIPT)]
    child, mark = run_mpi.start(command, {"EPOCHS": "6"})
    end_s = time.monotonic() + 100
    while not (homes := copies_of(run_mpi.folder)) and child.poll() is None and time.monotonic() < end_s:
        time.sleep(0.05)
    os.kill(ranks(mark)[0], signal.SIGKILL)
    job = run_mpi.finish(child, mark, timeout_s=100.0)
    assert job.rc == 0, job.output
    assert homes
    assert re.search(r"resuming from \S+/saved/step-0+[1-9]\d*, after", job.output), job.output
    assert "result 1 -6.000000 -6.000000 -6.000000" in job.output, "there are two servers again"
    assert not copies_of(run_mpi.folder), "nobody needs them any more"


def test_a_failure_that_cannot_be_recovered_is_reported_at_once(run_mpi: RunMpi) -> None:
    script = run_mpi.script(SCRIPT)
    job = run_mpi.mpirun(2, "-m", "hpcps", "run", "--survive", script)
    assert job.rc != 0
    assert "cannot run a fault-tolerant job: need Open MPI 5's mpirun" in job.output
