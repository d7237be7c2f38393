"""A rank of a job with ``--fault-tolerant`` dies, and the job resumes from its newest checkpoint."""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest
from lab_hosts import wait_until
from launching import RunMpi, ranks_of

from hpcps.checkpoint.directory import CheckpointDirectory

pytestmark = pytest.mark.slow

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


def copies_of(folder: Path) -> list[Path]:
    """Complete in-memory checkpoints on this host, of a job that saves itself in a folder."""
    mark = folder / "saved" / "copies"
    home = CheckpointDirectory(folder / "saved").memory_dir() if mark.exists() else "none"
    return list(Path("/dev/shm").glob(f"{home}/*/*/index.json"))


def start(run_mpi: RunMpi, *flags: str, epochs: int = 3):
    command = [sys.executable, "-m", "hpcps", "launch", "--fault-tolerant", "--checkpoint-dir=saved", *flags]
    return run_mpi.start([*command, run_mpi.script(SCRIPT)], {"EPOCHS": str(epochs)})


@pytest.mark.timeout(240)
def test_a_job_with_one_sided_pushes_outlives_a_worker_and_its_server(run_mpi: RunMpi) -> None:
    child, mark = start(run_mpi, "-n", "3", "--comm-mode=rma", "--optimizer-on=servers", "--checkpoint-every=20")
    known: set[Path] = set()
    for victim in (2, 0):
        wait_until(lambda: set(run_mpi.folder.glob("saved/step-*[0-9]")) - known, run_mpi.output)
        os.kill(ranks_of(mark)[victim], signal.SIGKILL)
        wait_until(lambda: run_mpi.output().count("restarting it") == 1 + (victim == 0), run_mpi.output)  # noqa: B023
        known.update(run_mpi.folder.glob("saved/step-*"))
    job = run_mpi.finish(child, mark, timeout_s=100.0)
    assert job.rc == 0 and "result 2 -3.000000 -3.000000 -3.000000" in job.output, job.output
    assert job.output.count("was lost (killed, or its host failed)") == job.output.count("hpcps: resuming from") == 2
    assert job.wait_until_gone(5.0) == []


@pytest.mark.timeout(240)
def test_in_memory_checkpoints_save_steps_that_are_not_on_disk(run_mpi: RunMpi) -> None:
    child, mark = start(run_mpi, "-n", "4", "--server-num=2", "--replicas=1", "--checkpoint-every=1h", epochs=6)
    wait_until(lambda: copies_of(run_mpi.folder), run_mpi.output)
    os.kill(ranks_of(mark)[0], signal.SIGKILL)
    job = run_mpi.finish(child, mark, timeout_s=100.0)
    assert job.rc == 0, job.output
    assert re.search(r"resuming from \S+/saved/step-0+[1-9]\d*, after", job.output), job.output
    assert "result 2 -6.000000 -6.000000 -6.000000" in job.output
    assert not copies_of(run_mpi.folder), "nobody needs them any more"


def test_a_job_that_nothing_would_restart_is_refused(run_mpi: RunMpi) -> None:
    job = run_mpi.mpirun(2, "-m", "hpcps", "run", "--fault-tolerant", run_mpi.script("import hpcps; hpcps.init()"))
    assert job.rc != 0
    assert "nothing would restart it; start it with hpcps launch --fault-tolerant" in job.output
