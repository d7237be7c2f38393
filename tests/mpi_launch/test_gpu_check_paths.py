"""The jobs of `make gpu-check` pass on the CPU, so a failure on a GPU is the GPU code's."""

from __future__ import annotations

import runpy

import pytest
from launching import ROOT, RunMpi

PATHS = runpy.run_path(str(ROOT / "tests" / "gpu" / "check.py"))["PATHS"]


@pytest.mark.slow
@pytest.mark.parametrize("name", PATHS)
def test_a_path_equals_plain_pytorch(run_mpi: RunMpi, name: str) -> None:
    job = run_mpi.launch(3, "--server-num", "1", *PATHS[name], str(ROOT / "tests" / "gpu" / "pooled_batch.py"))
    assert job.rc == 0, job.output
    assert job.output.count("equal to plain PyTorch") == 2
