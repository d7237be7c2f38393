"""Typical Slurm jobs, and how each ends: completed, preempted, out of time, cancelled, or without a node."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab_hosts import kill_processes
from launching import ROOT, RunMpi, processes
from slurm import Slurm, start_node

JOBS = ROOT / "jobs"
DIGITS = [str(ROOT / "examples" / "digits.py"), "--epochs", "4"]
FLIGHTS = [str(ROOT / "examples" / "flights.py"), "--epochs", "1", "--rows", "20000"]
ON_GPUS = ["--partition=gpu", "--nodes=3", "--ntasks=3", "--cpus-per-task=1"]

SCRIPT = """
import pathlib
import time
import torch
import hpcps.torch as ht

torch.manual_seed(3)
ids = torch.arange(1200)
with ht.init() as job:
    model = torch.nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(ids), 12, job)
    for epoch in job.epochs(2):
        for (batch,) in loader:
            optimizer.zero_grad()
            model(batch[:, None].expand(-1, 8) / 1200).square().mean().backward()
            optimizer.step()
            with open(f"trained-{job.worker_index}", "a") as trained:
                trained.writelines(f"{epoch} {each}\\n" for each in batch.tolist())
            if job.num_steps == 20:
                pathlib.Path("there").touch()
            if job.num_steps > 20 and not pathlib.Path("hurry").exists():
                time.sleep(0.3)
    if job.is_first:
        print("the end", flush=True)
"""


def is_done_once(folder: Path) -> bool:
    """True if each sample was trained on once an epoch, over all attempts of the job."""
    lines = [line for path in folder.glob("trained-*") for line in path.read_text().splitlines()]
    counts = Counter(lines)
    twice = [line for line, count in counts.items() if count > 1]
    assert (len(counts), twice) == (2400, [])
    return True


def submit_slow(slurm: Slurm, *flags: str) -> str:
    """A job that takes a minute, unless there is a file named hurry; it trains, and has saved something if it is to."""
    job = slurm.submit(*ON_GPUS, str(JOBS / "train.sbatch"), *flags, slurm.run.script(SCRIPT))
    end_s = time.monotonic() + 60
    while not ("checkpoint: " in slurm.output(job) if flags else (slurm.run.folder / "there").exists()):
        assert time.monotonic() < end_s, slurm.output(job)
        time.sleep(0.1)
    return job


@pytest.fixture(scope="module")
def short(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Slurm, str]]:
    """A job with a time limit of a minute, the least that Slurm knows; it sleeps beside the other tests."""
    slurm = Slurm(RunMpi(tmp_path_factory.mktemp("short")))
    flags = ["--partition=cpu", "--nodes=2", "--ntasks=3", "--cpus-per-task=1", "--time=1"]
    yield slurm, slurm.submit(*flags, str(JOBS / "train.sbatch"), slurm.run.script(SCRIPT))
    slurm.end()


@pytest.mark.slow
def test_a_job_with_a_short_time_limit_is_accepted(short: tuple[Slurm, str]) -> None:
    slurm, job = short
    assert slurm.facts(job)["TimeLimit"] == "00:01:00"


MISTAKES = [
    (
        "srun -p gpu -n3 --mpi=pmix hpcps run --server-numm 1 SCRIPT",
        "cannot accept flag '--server-numm': unknown, nearest is --server-num; write that, or see hpcps run --help-all",
    ),
    (
        "srun -p gpu -n3 --mpi=pmix hpcps run --server-num 3 SCRIPT",
        "cannot place roles: got 3 ranks for 3 servers, need at least 1 more to train; start 4 ranks or more, or lower"
        " --server-num",
    ),
    (
        "srun -p gpu -n1 --mpi=pmix hpcps run --worker-num 5 SCRIPT",
        "cannot train with 5 workers: this is one process, need 6 (5 workers, 1 server); write srun -n 6 hpcps run"
        " --worker-num 5 --server-num 1 ...",
    ),
    (
        "srun -p gpu -n2 --mpi=none --kill-on-bad-exit=1 hpcps run SCRIPT",
        "cannot start rank 0 of 2: srun started 2 ranks (SLURM_STEP_NUM_TASKS=2), MPI library 'Open MPI v5.0.11' sees a"
        " world of 1, need 2; start with srun --mpi=pmix, or use hpcps launch, which picks it",
    ),
    (
        "salloc -p cpu -n1 : -p gpu -n2 srun --mpi=pmix hpcps run SCRIPT",
        "cannot train with 1 of the 3 tasks of Slurm job NUMBER: srun started one of its 2 components, need one MPI"
        " world of all; write srun --het-group=0,1 ..., or hpcps launch",
    ),
    (
        "srun -p gpu -n2 --mpi=pmix hpcps run --log-dir /proc/no SCRIPT",
        "cannot write logs to '/proc/no' on slurm-4: No such file or directory; pass a --log-dir that all hosts share",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "message"), MISTAKES, ids=["flag", "roles", "forgotten -n", "PMI", "het-group", "log"]
)
def test_a_user_error_gives_one_message(slurm: Slurm, line: str, message: str) -> None:
    code, output = slurm.call(*line.replace("SCRIPT", DIGITS[0]).split())
    said = [re.sub(r"job \d+", "job NUMBER", each) for each in output.splitlines() if "hpcps" in each]
    assert (said, code != 0) == ([f"hpcps: {message}"], True), output


@pytest.mark.slow
@pytest.mark.parametrize("way", ["srun", "sbatch", "hetjob", "launch", "mpirun"])
def test_examples_train_however_they_are_started(slurm: Slurm, way: str) -> None:
    script = FLIGHTS if way == "sbatch" else DIGITS
    if way == "srun":
        code, output = slurm.call(*f"srun -p gpu -n3 --mpi=pmix hpcps run --server-num 1 {' '.join(script)}".split())
    elif way == "launch":
        code, output = slurm.call("salloc", "--partition=gpu", "--nodes=3", "hpcps", "launch", *script)
    else:
        name, flags = {
            "sbatch": ("train.sbatch", ON_GPUS),
            "hetjob": ("train_het.sbatch", ["--cpus-per-task=1"]),
            "mpirun": ("train_mpirun.sbatch", ON_GPUS),
        }[way]
        job = slurm.submit(*flags, str(JOBS / name), *script)
        state = slurm.wait(job)
        code, output = int(state != "COMPLETED"), slurm.output(job)
        assert slurm.leaves_nothing(job)
    assert code == 0, output
    assert "hpcps: test_a" in output and "Traceback" not in output
    if way == "hetjob":
        assert "workers: 4; servers: rank 0 on slurm-2 (the job's first component)" in output


@pytest.mark.slow
def test_the_hybrid_job_has_six_workers_and_two_servers(slurm: Slurm) -> None:
    """The slow GPUs are those of nodes 6, 7 and 9, and Slurm's PMIx needs the components' nodes in ascending order."""
    assert slurm.call("scontrol", "create", "PartitionName=six", "Nodes=slurm-[4-9]", "MaxTime=60")[0] == 0
    text = (JOBS / "train_hybrid.sbatch").read_text().replace("--partition=gpu", "--partition=six")
    text = text.replace("--constraint=fast", "--nodelist=slurm-[4-6]").replace(
        "=slow", "=slow --nodelist=slurm-7,slurm-9"
    )
    job = slurm.submit("--cpus-per-task=1", slurm.run.script(text, "job.sbatch"), *DIGITS)
    assert slurm.wait(job, limit_s=200) == "COMPLETED", slurm.output(job)
    assert "workers: 6; servers: rank 0 on slurm-2, rank 1 on slurm-3" in slurm.output(job)
    assert "hpcps: test_a" in slurm.output(job) and slurm.leaves_nothing(job)


@pytest.mark.slow
def test_endpoints_may_be_addresses_of_the_nodes(slurm: Slurm) -> None:
    server, worker = (socket.gethostbyname(f"slurm-{number}") for number in (3, 2))
    launch = ["salloc", "--partition=cpu", "--nodes=2", "hpcps", "launch", f"--worker_endpoints={worker}:7001"]
    code, output = slurm.call(*launch, f"--server_endpoints={server}:7011", *DIGITS)
    assert code == 0 and "on slurm-3 (hosts given by server_endpoints)" in output, output
    code, output = slurm.call(*launch, "--server_endpoints=slurm-4", *DIGITS)
    assert code == 2 and "one of the Slurm job's nodes slurm-[2-3]" in output, output


def test_a_preempted_job_is_requeued(slurm: Slurm) -> None:
    job = submit_slow(slurm)
    urgent = slurm.submit("--partition=urgent", "--nodelist=slurm-[4-7]", "--exclusive", "--wrap", "sleep 1")
    assert slurm.wait(urgent) == "COMPLETED"
    (slurm.run.folder / "hurry").touch()
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    assert slurm.facts(job)["Restarts"] == "1"
    assert " and requeued;" in slurm.output(job)
    assert is_done_once(slurm.run.folder) and slurm.leaves_nothing(job)


@pytest.mark.slow
def test_a_requeued_job_resumes_with_its_arguments_and_its_own_directory(slurm: Slurm) -> None:
    words, comment, folder = [":", "--bind-to", "a\n#SBATCH --hold"], "it's#\\\"$x", slurm.run.folder
    lines = f"    import sys; assert sys.argv[1:] == {words}\n    job.checkpoint('runs/a')\n    for epoch"
    script = slurm.run.script(SCRIPT.replace("    for epoch", lines))
    flags = [*ON_GPUS, "--exclusive", "--mem-per-cpu=100M", "--parsable", "--comment", comment]
    code, job = slurm.call(sys.executable, "-m", "hpcps", "sbatch", *flags, script, *words)
    assert code == 0, job
    job, end_s = job.strip(), time.monotonic() + 60
    slurm.marks[job] = slurm.run.marks[-1]
    while not (folder / "there").exists():
        assert time.monotonic() < end_s, slurm.output(job)
        time.sleep(0.1)
    assert slurm.facts(job)["Comment"] == comment
    slurm.call("scontrol", "requeue", job)
    (folder / "hurry").touch()
    slurm.wait_for_start(job, number=2)
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    assert f"resuming from {folder}/runs/a/step-" in slurm.output(job)
    assert is_done_once(folder) and not list(folder.glob("hpcps-checkpoints-*")) and slurm.leaves_nothing(job)


@pytest.mark.slow
def test_a_cancelled_job_is_not_requeued(slurm: Slurm) -> None:
    job = submit_slow(slurm)
    slurm.call("scancel", job)
    assert slurm.wait(job) == "CANCELLED"
    assert slurm.leaves_nothing(job)
    assert slurm.facts(job)["Restarts"] == "0"


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--batch", "--signal=TERM"]], ids=["ranks", "launch"])
def test_a_ddp_script_saves_on_sigterm(slurm: Slurm, flags: list[str]) -> None:
    script = ROOT / "tests" / "integrations" / "scripts" / "ending.py"
    job = slurm.submit(
        *ON_GPUS, str(JOBS / "train.sbatch"), "--ddp", str(script), "endless", "handlers", "sums", "saves"
    )
    end_s = time.monotonic() + 60
    while not (slurm.run.folder / "trains-0").exists():
        assert time.monotonic() < end_s, slurm.output(job)
        time.sleep(0.1)
    slurm.call("scancel", *flags, job)
    slurm.wait(job)
    assert slurm.leaves_nothing(job)
    assert (slurm.run.folder / "saved-0").exists(), slurm.output(job)


@pytest.mark.slow
def test_a_lost_node_is_named_and_the_job_resumes(slurm: Slurm) -> None:
    job = submit_slow(slurm, "--checkpoint-every", "10")
    kill_processes("slurm-5")
    (slurm.run.folder / "hurry").touch()
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    output = slurm.output(job)
    assert "on slurm-5 was lost" in output and "the job was lost and requeued" in output
    assert "hpcps: resuming from" in output and slurm.leaves_nothing(job), output
    start_node("slurm-5")


@pytest.mark.slow
def test_a_lost_rank_is_named_and_the_job_resumes(slurm: Slurm) -> None:
    job = submit_slow(slurm, "--checkpoint-every", "10")
    lines = processes(slurm.marks[job])
    os.kill(max(pid for pid, line in lines.items() if " -m hpcps run " in line and "srun" not in line), signal.SIGKILL)
    (slurm.run.folder / "hurry").touch()
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    output = slurm.output(job)
    assert re.search(r" was lost \(killed|srun: error: slurm-\d: task \d: Killed", output), output
    assert "the job was lost and requeued" in output
    assert "hpcps: resuming from" in output and slurm.leaves_nothing(job)


@pytest.mark.slow
def test_a_job_that_is_out_of_time_is_requeued(short: tuple[Slurm, str]) -> None:
    slurm, job = short
    slurm.wait_for_start(job, number=2)
    (slurm.run.folder / "hurry").touch()
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    assert "the job was saved and requeued" in slurm.output(job)
    assert is_done_once(slurm.run.folder) and slurm.leaves_nothing(job)


@pytest.mark.slow
def test_the_demo_runs_on_the_nodes_of_the_job(slurm: Slurm) -> None:
    code, output = slurm.call(
        "srun", "-p", "gpu", "-n3", "-N3", "--mpi=pmix", "hpcps", "demo", "--epochs", "4", timeout_s=240
    )
    assert code == 0, output
    assert re.findall(r"^(torch DDP|hpcps \w+) .*%", output, re.MULTILINE)[:2] == ["torch DDP", "hpcps sync"]
    assert "Real worker speeds" in output


def test_an_unchanged_ddp_script_runs_as_a_batch_job(slurm: Slurm) -> None:
    script = str(ROOT / "examples" / "for_torchrun.py")
    options = ["--ddp", "--emulate-speeds=3:1", "--wait", "--output=job.out", *ON_GPUS]
    code, output = slurm.call("hpcps", "sbatch", *options, script, timeout_s=120)
    output += (slurm.run.folder / "job.out").read_text(errors="replace")
    assert code == 0, output
    assert "balancing behind forward" in output and output.count("accuracy 0.9") == 1
    assert not list(slurm.run.folder.glob("hpcps-checkpoints-*"))


LATE_WORKER = """
import os, pathlib, time, hpcps
from mpi4py.MPI import Finalize

pathlib.Path(f"pid-{{os.getpid()}}").touch()
with hpcps.init() as job:
    pass
if not job.is_first:
    time.sleep(6)
    print("ranks alive:", sum(os.path.exists(f"/proc/{{each.name[4:]}}") for each in pathlib.Path().glob("pid-*")))
{last_line}
"""
STUCK_SERVER = """
import threading, hpcps
from hpcps.server.loop import ServerLoop

ServerLoop.close = lambda self: threading.Event().wait()
with hpcps.init():
    pass
print("saved")
"""


@pytest.mark.slow
@pytest.mark.parametrize("last_line", ["", "Finalize()"])
def test_no_node_leaves_before_the_last_script_has_ended(slurm: Slurm, last_line: str) -> None:
    job = slurm.submit(*ON_GPUS, str(JOBS / "train.sbatch"), slurm.run.script(LATE_WORKER.format(last_line=last_line)))
    assert slurm.wait(job) == "COMPLETED" and "ranks alive: 3" in slurm.output(job), slurm.output(job)


@pytest.mark.slow
def test_a_job_with_a_stalled_server_gives_its_nodes_back(slurm: Slurm) -> None:
    limit = "--export=ALL,HPCPS_EXIT_TIMEOUT_S=3"
    job = slurm.submit(*ON_GPUS, limit, str(JOBS / "train.sbatch"), slurm.run.script(STUCK_SERVER))
    assert slurm.wait(job) == "COMPLETED", slurm.output(job)
    assert slurm.output(job).count("saved\n") == 2 and "is still serving" in slurm.output(job)
    assert slurm.leaves_nothing(job)
