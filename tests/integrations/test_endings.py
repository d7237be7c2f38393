"""A script ends as under torchrun. The cases named ``torchrun`` show that the expectations are torchrun's."""

import gzip
import os
import signal
import sys
import time

import pytest
from launching import ROOT, processes

SCRIPT = ROOT / "tests" / "integrations" / "scripts" / "ending.py"
LAUNCH = "hpcps launch --worker-num=2"
COMMANDS = {
    "ddp": f"{LAUNCH} --ddp ending.py",
    "module": f"{LAUNCH} --ddp -m ending",
    "exchange": f"{LAUNCH} --ddp --set=comm.reduce=servers ending.py",
    "even": f"{LAUNCH} --ddp --set=comm.reduce=servers --heterogeneous=off ending.py",
    "deadline": f"{LAUNCH} --ddp --set=comm.deadline_s=5 ending.py",
    "adapter": f"{LAUNCH} ending.py adapter",
    "native": f"{LAUNCH} ending.py native",
    "torchrun": "torch.distributed.run --nproc-per-node=2 --rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:0 ending.py",
}


def cases(quick, *others):
    """Each is a key of `COMMANDS` and arguments of the script."""
    return pytest.mark.parametrize("case", [quick, *(pytest.param(each, marks=pytest.mark.slow) for each in others)])


def start(run_mpi, case):
    name, *words = case.split()
    run_mpi.script(SCRIPT.read_text(), "ending.py")
    command = ["env", "--default-signal", sys.executable, "-m", *COMMANDS[name].split(), *words]
    return run_mpi.start(command, {"PYTHONUNBUFFERED": ""})


def start_training(run_mpi, case):
    child, mark = start(run_mpi, f"{case} endless")
    end_s = time.monotonic() + 90
    while len(list(run_mpi.folder.glob("trains-*"))) < 2:
        assert child.poll() is None and time.monotonic() < end_s, run_mpi.output()
        time.sleep(0.05)
    return child, mark


def finish(run_mpi, child, mark):
    job = run_mpi.finish(child, mark, timeout_s=90)
    assert job.wait_until_gone(10) == []
    assert "grace period" not in job.output and "was lost" not in job.output, job.output
    return job


def expect_files(job, *names):
    assert [name for name in names if not (job.folder / name).exists()] == [], job.output


def expect_complete(job, rank, *, num_steps):
    expect_files(job, f"atexit-{rank}", f"thread-{rank}")
    text = "".join(f"{step}\n" for step in range(num_steps))
    assert (job.folder / f"log-{rank}").read_text() == text
    assert gzip.decompress((job.folder / f"log-{rank}.gz").read_bytes()).decode() == text


@cases("ddp late-barrier", "module", "adapter late-barrier", "native", "torchrun late-barrier")
def test_files_threads_and_exit_handlers_complete(run_mpi, case):
    job = finish(run_mpi, *start(run_mpi, case))
    assert job.rc == 0 and "Traceback" not in job.output, job.output
    for rank in range(2):
        expect_complete(job, rank, num_steps=10)
        assert (job.folder / f"barrier-{rank}").exists() == ("late-barrier" in case)


@cases(
    "ddp sums", "ddp 3", "ddp os sums", "ddp os 3", "module raise", "exchange", "even", "even raise handlers",
    "adapter sums", "native raise", "native sums", "torchrun sums", "torchrun raise",
)  # fmt: skip
def test_the_exit_of_a_rank_that_others_need_ends_the_job(run_mpi, case):
    job = finish(run_mpi, *start(run_mpi, f"{case} midway"))
    assert job.rc == (3 if "3" in case else 1) and "no rank has made progress" not in job.output, job.output
    if "os" not in case and case != "native sums":  # there the other rank may be the first to raise
        expect_complete(job, 1, num_steps=6)


@pytest.mark.slow
@cases("deadline slow", "ddp os", "adapter", "torchrun os")
def test_a_rank_that_has_finished_lets_another_save(run_mpi, case):
    job = finish(run_mpi, *start(run_mpi, f"{case} saves"))
    assert job.rc == 0 and "has waited" not in job.output, job.output
    expect_files(job, "saved-0")


@pytest.mark.slow
@cases(
    "ddp SIGTERM one-handler handler-saves", "ddp SIGTERM handlers sums saves", "module SIGINT handlers handler-saves",
    "adapter SIGHUP handlers sums saves", "native SIGTERM handlers sums saves", "native SIGINT handlers handler-saves",
    "torchrun SIGHUP handlers sums saves",
)  # fmt: skip
def test_a_signal_to_the_launch_leaves_time_to_save(run_mpi, case):
    number = signal.Signals[case.split()[1]]
    child, mark = start_training(run_mpi, case)
    os.killpg(child.pid, number)  # as a terminal does
    job = finish(run_mpi, child, mark)
    assert job.rc == (1 if "torchrun" in case else 128 + number), job.output
    expect_files(job, f"{number.name}-0", "saved-0", "atexit-0")


@pytest.mark.slow
@cases("ddp handlers sums saves", "ddp one-handler handler-saves")
def test_a_signal_to_all_ranks_leaves_time_to_save(run_mpi, case):
    child, mark = start_training(run_mpi, case)
    for pid, command in processes(mark).items():
        if command.startswith(f"{sys.executable} -m hpcps run"):
            os.kill(pid, signal.SIGTERM)
    expect_files(finish(run_mpi, child, mark), "saved-0")


@pytest.mark.slow
def test_a_signal_to_one_rank_without_a_handler_ends_the_job(run_mpi):
    child, mark = start_training(run_mpi, "ddp")
    os.kill(int((run_mpi.folder / "pid-1").read_text()), signal.SIGTERM)
    job = finish(run_mpi, child, mark)
    assert job.rc == 128 + signal.SIGTERM and "rank 2 received SIGTERM" in job.output, job.output


@pytest.mark.slow
def test_a_script_that_ignores_the_signal_is_killed(run_mpi):
    child, mark = start_training(run_mpi, "ddp handlers")
    child.terminate()
    job = run_mpi.finish(child, mark, timeout_s=90)
    assert job.rc == 128 + signal.SIGTERM and "is over; killing ranks [1, 2]" in job.output, job.output
    assert job.wait_until_gone(10) == []
