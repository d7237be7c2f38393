"""A job ends when its scripts have ended, whatever stalls after that. No part of a script is cut short."""

from __future__ import annotations

import os
import sys

import pytest
from launching import Job, RunMpi

from hpcps.launch.environment import mpi_family

LIMIT_S = 3
STOPPED_SERVER = """
import os, signal
from pathlib import Path
from mpi4py import MPI
from hpcps.runtime.process import PROCESS

PROCESS.job.barrier()  # the server answers it, so it has started
MPI.COMM_WORLD.Barrier()  # both workers have that answer
for pid in filter(str.isdigit, os.listdir("/proc")):
    try:
        variables = set(Path("/proc", pid, "environ").read_bytes().split(b"\\0"))
    except OSError:
        continue
    is_of_job = f"HPCPS_TEST_MARK={os.environ['HPCPS_TEST_MARK']}".encode() in variables
    if is_of_job and variables & {b"OMPI_COMM_WORLD_RANK=0", b"PMI_RANK=0"}:
        os.kill(int(pid), signal.SIGSTOP)
"""
FROZEN_AT_START = """
import os, signal, sys, hpcps
from hpcps.runtime import assembly, bootstrap

def freeze(*args, **kwargs):
    os.kill(os.getpid(), signal.SIGSTOP)

if sys.argv[1] != "connects":
    assembly.ServerLoop = freeze
elif "0" in (os.environ.get("OMPI_COMM_WORLD_RANK"), os.environ.get("PMI_RANK")):
    bootstrap.open_logs = freeze
with hpcps.init() as job:
    if sys.argv[1] == "is needed":
        job.barrier()
print("saved")
"""
STUCK_SERVER = """
import threading, hpcps
from hpcps.server.loop import ServerLoop

ServerLoop.close = lambda self: threading.Event().wait()
with hpcps.init() as job:
    pass
print("saved")
"""
FINALIZE = """
import ctypes, sys, hpcps

with hpcps.init() as job:
    job.barrier()  # the limit must not pass while the server starts
if job.is_first:  # runs before mpi4py's handler, so that the other ranks wait in MPI_Finalize
    ctypes.pythonapi.Py_AtExit(ctypes.CDLL(None).pause)
    sys.exit(3)
"""
CRASHED_LAUNCHER = """
import os, signal, sys, hpcps

class AtShutdown:
    def __del__(self, kill=os.kill, launcher=os.getppid(), number=int(signal.SIGSEGV)):
        kill(launcher, number)

with hpcps.init() as job:
    job.barrier()  # the limit must not pass while the server starts
sys.at_shutdown = AtShutdown()
sys.exit(85)
"""
SLOW_PARTS = f"""
import atexit, threading, time, hpcps

def work(name):
    time.sleep({LIMIT_S + 1})
    print(name, "done")

{{start}}
if is_first:
    threading.Thread(target=work, args=["thread"]).start()
    atexit.register(work, "handler")
"""
OPEN_OUTPUT = """
import subprocess
subprocess.Popen(["sleep", "600"])
"""


def launch(run_mpi: RunMpi, text: str, *flags: str, num_ranks: int = 3) -> Job:
    words = [sys.executable, "-m", "hpcps", "launch", "-n", str(num_ranks), *flags, run_mpi.script(text)]
    return run_mpi.finish(*run_mpi.start(words, {"HPCPS_EXIT_TIMEOUT_S": str(LIMIT_S)}), timeout_s=90)


@pytest.mark.slow
def test_a_ddp_job_ends_without_its_server(run_mpi: RunMpi) -> None:
    job = launch(run_mpi, STOPPED_SERVER, "--ddp")
    assert job.rc == 0 and "is still serving; ranks 1 on" in job.output, job.output
    assert job.wait_until_gone(10) == []


@pytest.mark.slow
def test_a_native_script_runs_to_its_end_if_the_job_does_not_close(run_mpi: RunMpi) -> None:
    job = launch(run_mpi, STUCK_SERVER)
    assert job.rc == 0 and job.output.count("saved\n") == 2 and "is still serving" in job.output, job.output
    assert job.wait_until_gone(10) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "server", "said"),
    [
        ("launch", "is unused", "is still serving"),
        ("launch", "is needed", "server rank 0 on"),
        ("launch", "connects", "the ranks have not connected within"),
        ("mpirun", "is needed", "was lost"),
    ],
)
def test_a_job_ends_if_its_server_freezes_while_it_starts(
    run_mpi: RunMpi, command: str, server: str, said: str
) -> None:
    words = ["--set=comm.deadline_s=15", run_mpi.script(FROZEN_AT_START), server]
    if command == "mpirun":
        job = run_mpi.mpirun(2, "-m", "hpcps", "run", *words, timeout_s=90)
    else:
        words = [sys.executable, "-m", "hpcps", "launch", "-n", "2", *words]
        job = run_mpi.finish(*run_mpi.start(words, {"HPCPS_EXIT_TIMEOUT_S": str(LIMIT_S)}), timeout_s=90)
    assert (job.rc == 0) == ("saved" in job.output) == (server == "is unused") and said in job.output, job.output


@pytest.mark.slow
def test_a_stall_in_mpi_finalize_keeps_the_exit_code(run_mpi: RunMpi) -> None:
    job = launch(run_mpi, FINALIZE)
    assert job.rc == 3 and "MPI_Finalize; ending it with exit code 3" in job.output, job.output
    assert job.wait_until_gone(10) == []


@pytest.mark.slow
def test_a_launcher_that_crashes_at_the_end_keeps_the_exit_code(run_mpi: RunMpi) -> None:
    if mpi_family(os.environ) == "mpich":
        pytest.skip("only under Open MPI is the launcher a rank's parent")
    job = launch(run_mpi, CRASHED_LAUNCHER, num_ranks=2)
    assert job.rc == 85, job.output


@pytest.mark.slow
def test_a_process_that_keeps_the_output_open_does_not_keep_the_job(run_mpi: RunMpi) -> None:
    job = launch(run_mpi, OPEN_OUTPUT, num_ranks=1)
    assert job.rc == 0 and "all ranks have exited, but the launcher has not" in job.output, job.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "flags"),
    [
        ("import os\nis_first = os.environ['RANK'] == '0'", ["--ddp"]),
        ("with hpcps.init() as job:\n    is_first = job.is_first", []),
    ],
    ids=["ddp", "native"],
)
def test_threads_and_exit_handlers_take_any_time(run_mpi: RunMpi, start: str, flags: list[str]) -> None:
    job = launch(run_mpi, SLOW_PARTS.format(start=start), *flags)
    assert job.rc == 0 and "thread done" in job.output and "handler done" in job.output, job.output
