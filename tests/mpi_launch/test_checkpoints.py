"""Jobs that get a signal save a checkpoint; `test_chaos.py` has those that are killed."""

from __future__ import annotations

import os
import signal
import sys
import time

import pytest
from launching import RunMpi, processes

SCRIPT = """
import time
import torch
from torch import nn
import hpcps.torch as ht

torch.manual_seed(3)
x = torch.randn(1300, 8)
with ht.init() as job:
    model = nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(x, x.sum(1)), 12, job)
    for epoch in job.epochs(2):
        for x, y in loader:
            optimizer.zero_grad()
            (model(x).squeeze(1) - y).square().mean().backward()
            optimizer.step()
            if job.num_steps == 20:
                open("there", "w").close()
            if job.num_steps > 20:
                time.sleep(0.1)
"""


def wait_for_script(run_mpi: RunMpi) -> None:
    end_s = time.monotonic() + 40
    while not (run_mpi.folder / "there").exists() and time.monotonic() < end_s:
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        "TERM to the launcher",
        "INT to the launcher",
        "HUP to the launcher",
        "TERM to a worker",
        "TERM to all",
        "a file",
        "time",
    ],
)
def test_a_signalled_job_saves_a_checkpoint(run_mpi: RunMpi, how: str) -> None:
    """Its DataLoader workers get the signal too."""
    loads = how.startswith("INT") or how.endswith("all")
    script = run_mpi.script(SCRIPT.replace("12, job)", f"12, job, num_workers={loads:d})"))
    flags = ["--checkpoint-dir", "saved", *(["--time-limit", "6s"] if "time" in how else [])]
    command = [sys.executable, "-m", "hpcps", "launch", "-n", "3", *flags, script]
    child, mark = run_mpi.start(command)
    wait_for_script(run_mpi)
    if how == "a file":
        (run_mpi.folder / "saved" / "stop").touch()
    elif "launcher" in how:
        child.send_signal(signal.Signals[f"SIG{how.split()[0]}"])
    elif "TERM" in how:
        ranks = [pid for pid, line in processes(mark).items() if " run " in line and "prte" not in line]
        for rank in ranks if "all" in how else [max(ranks)]:
            os.kill(rank, signal.SIGTERM)
    job = run_mpi.finish(child, mark)
    assert job.rc == 85, job.output
    assert "saved to" in job.output and "Traceback" not in job.output
    assert job.wait_until_gone(5) == []
    assert len(list((run_mpi.folder / "saved").glob("step-*"))) == 1


ENDLESS = """
import time
import torch
import hpcps.torch as ht

with ht.init() as job:
    model = torch.nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    job.checkpoint()
    for epoch in {epochs}:
        model(torch.randn(4, 8)).sum().backward()
        optimizer.step()
    open("there", "w").close()
    time.sleep(60)
"""


@pytest.mark.slow
@pytest.mark.parametrize("epochs", ["job.epochs(1)", "range(1)"])
def test_a_signal_ends_what_cannot_be_saved(run_mpi: RunMpi, epochs: str) -> None:
    """No step follows at which it could be acted on."""
    script = run_mpi.script(ENDLESS.format(epochs=epochs))
    child, mark = run_mpi.start([sys.executable, "-m", "hpcps", "run", "--checkpoint-dir", "saved", script])
    wait_for_script(run_mpi)
    child.send_signal(signal.SIGTERM)
    assert run_mpi.finish(child, mark).rc == -signal.SIGTERM


WITH_READERS = """
import os, signal, torch
import hpcps.torch as ht

if __name__ == "__main__":
    with ht.init() as job:
        model = torch.nn.Linear(8, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        data = torch.utils.data.TensorDataset(torch.ones(400, 8))
        loader = ht.DistributedLoader(data, 4, job, num_workers=1)
        other = ht.DistributedLoader(data, 4, job, train=False, num_workers=1, multiprocessing_context="spawn")
        next(kept := iter(other))
        for epoch in job.epochs(2):
            for (inputs,) in loader:
                optimizer.zero_grad()
                model(inputs).mean().backward()
                optimizer.step()
                if job.num_steps == 5:
                    os.kill(os.getpid(), signal.SIGUSR1)
"""


@pytest.mark.slow
def test_a_job_that_saved_itself_does_not_wait_for_its_dataloader_workers(run_mpi: RunMpi) -> None:
    words = [sys.executable, "-m", "hpcps", "run", "--checkpoint-dir", "saved", run_mpi.script(WITH_READERS)]
    job = run_mpi.finish(*run_mpi.start(words))
    assert job.rc == 85 and "Traceback" not in job.output, job.output
    assert job.wait_until_gone(10) == []


OWN_SCHEDULE = """
import torch
import hpcps
import hpcps.torch as ht

with hpcps.init() as job:
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    job.checkpoint("saved", every=1, keep=7, keep_best="min:loss")
    config = job.checkpoints.config
    print("in force:", config.every, config.keep, config.keep_best)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "expected"),
    [([], "1 7"), (["--checkpoint-every=10min", "--set=checkpoint.keep=3", "--set=checkpoint.keep_best="], "10min 3")],
)
def test_a_flag_that_equals_its_default_overrides_the_script(run_mpi: RunMpi, flags: list[str], expected: str) -> None:
    job = run_mpi.launch(2, *flags, run_mpi.script(OWN_SCHEDULE))
    assert job.rc == 0 and f"in force: {expected} min:loss" in job.output, job.output


SWEEP = """
import os
import torch
import hpcps
import hpcps.torch as ht

def train(job, name):
    os.chdir(os.path.join(ROOT, name))
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    assert not job.checkpoint("saved")
    for _ in job.epochs(1):
        for x in ht.DistributedLoader(torch.ones(8, 1), 4, job):
            model(x).mean().backward()
            optimizer.step()

ROOT = os.getcwd()
for name in ("one", "two"):
    os.makedirs(os.path.join(ROOT, name), exist_ok=True)
    hpcps.run(lambda job: train(job, name))
"""


@pytest.mark.slow
def test_paths_follow_the_script_and_flags_follow_the_shell(run_mpi: RunMpi) -> None:
    job = run_mpi.launch(2, "--log-dir=logs", run_mpi.script(SWEEP))
    assert job.rc == 0, job.output
    found = [*run_mpi.folder.rglob("step-00000002"), *run_mpi.folder.rglob("logs")]
    paths = sorted(str(path.relative_to(run_mpi.folder)) for path in found)
    assert paths == ["logs", "one/saved/step-00000002", "two/saved/step-00000002"]
