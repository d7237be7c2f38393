"""A whole job on mock devices: each rank takes one, and trains there."""

from __future__ import annotations

import shutil

import pytest
from launching import ROOT, RunMpi

DEVICES = ROOT / "tests" / "device"
SEEN = {"0": "0,1,2", "1": "0,1,2", "2": "0,1,2", "3": "1,3,4"}
"""Devices of the host, by rank: the last one has a device 1 that is not the others' second one."""
SCRIPT = f"""
import os, runpy, sys

rank = os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["PMI_RANK"]
os.environ["CUDA_VISIBLE_DEVICES"] = {SEEN}[rank]
sys.path.insert(0, {str(DEVICES)!r})
import standin

standin.load()
import hpcps

init = hpcps.init

def say():
    job = init()
    print(f"rank {{rank}} trains on {{job.device}}")
    return job

hpcps.init = say
sys.argv = ["digits.py", "--epochs", "4"]
runpy.run_path({str(ROOT / "examples" / "digits.py")!r}, run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("g++") is None, reason="there is no g++ to build the devices")
def test_ranks_that_see_different_devices_divide_them(run_mpi: RunMpi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(DEVICES))
    import standin

    standin.build()
    job = run_mpi.launch(4, "--server-num", "1", run_mpi.script(SCRIPT))
    assert job.rc == 0, job.output
    said = sorted(line for line in job.output.splitlines() if "trains on" in line)
    assert said == [f"rank {rank} trains on standin:{number}" for rank, number in ((1, 0), (2, 1), (3, 1))]
    assert float(job.output.partition("test_accuracy ")[2][:6]) > 0.8
