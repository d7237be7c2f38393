"""``hpcps doctor`` on several ranks: a single report, and faults of a single rank."""

from __future__ import annotations

import json
import sys

import pytest
from launching import RunMpi

PLANTED = """
import os, runpy, sys
if os.environ.get("PMIX_RANK", os.environ.get("PMI_RANK")) == "1":
    os.environ["HPCPS_NATIVE"] = "off"
sys.argv = ["hpcps", "doctor", "--json"]
runpy.run_module("hpcps", run_name="__main__")
"""

SILENT = """
import os, sys, time
from hpcps.cli import doctor
from hpcps.transport import world
doctor._TIMEOUT_S = 5.0
if os.environ.get("PMIX_RANK", os.environ.get("PMI_RANK")) == "1":
    world.gather_texts = lambda *_: time.sleep(50)
sys.exit(doctor.main([]))
"""


def test_two_ranks_give_one_report_and_leave_nothing(run_mpi: RunMpi) -> None:
    job = run_mpi.finish(*run_mpi.start([sys.executable, "-m", "hpcps", "doctor", "-n", "2"]))
    lines = job.output.splitlines()
    (summary,) = (line for line in lines if "2 ranks on 1 host" in line)
    assert job.rc == (0 if summary.startswith("OK: ") else 1), job.output  # this machine may be small
    assert f"  --log-dir   OK, can write under {run_mpi.folder}" in lines
    assert "  how pushes reach the servers: shared memory (all ranks share one host)" in lines
    assert [path.name for path in run_mpi.folder.iterdir()] == ["output.txt"]
    assert job.wait_until_gone(5.0) == []


@pytest.mark.slow
def test_kernels_that_one_rank_lacks_are_found(run_mpi: RunMpi) -> None:
    job = run_mpi.mpirun(2, run_mpi.script(PLANTED))
    assert job.rc == 1 and "Traceback" not in job.output, job.output
    found = json.loads(job.output[job.output.index("{") : job.output.rindex("}") + 1])
    assert len(found["ranks"]) == 2
    assert sys.prefix not in found["ranks"][0]["versions"].values(), "equal software may lie elsewhere on each host"
    assert [each["remedy"] for each in found["findings"] if each["line"] == "kernels"] == ["unset it"]


@pytest.mark.slow
def test_the_wait_for_an_unresponsive_rank_times_out(run_mpi: RunMpi) -> None:
    job = run_mpi.mpirun(2, run_mpi.script(SILENT), timeout_s=40.0)
    assert job.rc != 0
    assert "hpcps doctor: cannot reach all ranks: no response for 5 s; open all TCP ports between" in job.output


@pytest.mark.slow
@pytest.mark.parametrize("rank", ["0", "2"])
def test_ranks_that_do_not_see_each_other(run_mpi: RunMpi, rank: str) -> None:
    environ = {"SLURM_JOB_ID": "1", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": rank}
    job = run_mpi.finish(*run_mpi.start([sys.executable, "-m", "hpcps", "doctor"], environ), timeout_s=30.0)
    if rank != "0":
        assert (job.rc, job.output) == (0, "")
        return
    assert job.rc == 1, job.output
    assert job.output.startswith("FAIL: 1 problem on ")
    assert "FAIL: cannot start rank 0 of 4: srun started 4 ranks" in job.output
    assert ". Fix: start with srun --mpi=" in job.output
