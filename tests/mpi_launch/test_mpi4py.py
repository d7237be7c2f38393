"""Scripts that use mpi4py themselves see the workers, and never wait for a server."""

from __future__ import annotations

import sys

import pytest
from launching import RunMpi

DDP = """
import atexit, copy, importlib.util, os, subprocess, sys
assert importlib.util.find_spec("mpi4py") and "mpi4py" not in sys.modules  # libraries would become parallel
import mpi4py
assert "mpi4py.MPI" not in sys.modules
mpi4py.rc.initialize = False
from mpi4py import MPI
from mpi4py.MPI import COMM_WORLD as world
from mpi4py.util import pkl5

MPI.Init()
assert MPI.Init_thread(MPI.THREAD_FUNNELED) == MPI.Query_thread() == MPI.THREAD_MULTIPLE
assert (world.rank, world.size) == (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
assert world.Split_type(MPI.COMM_TYPE_SHARED).size == 2
assert copy.deepcopy([world])[0] is world and world.bcast(world) is world
assert pkl5.Intracomm(world).allgather(world.rank) == [0, 1]
child = [sys.executable, "-c", "from mpi4py import MPI; print(MPI.COMM_WORLD.size)"]  # as a spawned DataLoader worker
assert subprocess.run(child, stdout=subprocess.PIPE, check=True).stdout == b"1\\n"

@atexit.register
def last():
    total = world.allreduce(1)
    MPI.Finalize()
    print(f"total {total}, finalized {MPI.Is_finalized()}")
"""
TRAIN = """
import sys, torch, hpcps, hpcps.torch as ht

def train(job, world):
    assert (world.rank, world.size) == (job.worker_index, job.num_workers)
    model = torch.nn.Linear(4, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    num_samples = 0
    for (x,) in ht.DistributedLoader(torch.utils.data.TensorDataset(torch.ones(800, 4)), 8, job):
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
        num_samples += world.allreduce(len(x))  # while the progress thread works
    print(f"trained {num_samples}")
"""
LATE = """
with hpcps.init() as job:
    assert "mpi4py" not in sys.modules
    from mpi4py import MPI
    train(job, MPI.COMM_WORLD)
assert MPI.COMM_WORLD.allreduce(1) == 2
MPI.Finalize()
"""
JOBS = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
MPI.Init_thread()
world = MPI.COMM_WORLD
for _ in range(2):
    assert world.allreduce(1) == 3
    hpcps.run(lambda job: train(job, world))
assert world.allreduce(1) == 3
MPI.Finalize()
"""
EARLY = """
from mpi4py.MPI import COMM_WORLD as world
assert world.bcast(world.rank) == 0 and world.size == 3  # the server runs the script up to init
with hpcps.init() as job:
    train(job, world)
"""


@pytest.mark.slow
def test_a_ddp_script_has_a_world_of_its_workers(run_mpi: RunMpi) -> None:
    job = run_mpi.launch(3, "--ddp", run_mpi.script(DDP))
    assert job.rc == 0 and job.output.count("total 2, finalized True") == 2, job.output


@pytest.mark.parametrize(
    ("text", "num_jobs"),
    [
        pytest.param(JOBS, 2, id="jobs", marks=pytest.mark.slow),
        pytest.param(LATE, 1, id="late", marks=pytest.mark.slow),
        pytest.param(EARLY, 1, id="early", marks=pytest.mark.slow),
    ],
)
def test_a_native_script_has_the_workers_inside_its_job(run_mpi: RunMpi, text: str, num_jobs: int) -> None:
    job = run_mpi.launch(3, run_mpi.script(TRAIN + text))
    assert job.rc == 0 and job.output.count("trained 800") == 2 * num_jobs, job.output


@pytest.mark.slow
def test_a_script_under_plain_mpirun_may_finalize_by_itself(run_mpi: RunMpi) -> None:
    job = run_mpi.mpirun(3, run_mpi.script(TRAIN + JOBS))
    assert job.rc == 0 and job.output.count("trained 800") == 4, job.output


@pytest.mark.slow
def test_an_abort_of_the_script_ends_all_ranks(run_mpi: RunMpi) -> None:
    text = "from mpi4py.MPI import COMM_WORLD as world\nworld.Abort(7) if world.rank else world.recv()\n"
    job = run_mpi.launch(3, "--ddp", run_mpi.script(text))
    assert job.rc == 7 and job.wait_until_gone(10) == [], job.output


@pytest.mark.slow
def test_a_thread_level_that_is_too_low_for_the_script_is_refused(run_mpi: RunMpi) -> None:
    words = [sys.executable, "-m", "hpcps", "launch", "-n", "3", "--ddp", run_mpi.script("from mpi4py import MPI")]
    job = run_mpi.finish(*run_mpi.start(words, {"MPI4PY_RC_THREAD_LEVEL": "serialized"}))
    assert job.rc == 1 and "the script needs MPI_THREAD_MULTIPLE; set MPI4PY_RC" in job.output, job.output
