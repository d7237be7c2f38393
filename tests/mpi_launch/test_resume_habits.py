"""The loops of ``resume_loops.py`` with a process per worker, where each has global generators of its own."""

from __future__ import annotations

import sys

import pytest
import resume_loops
from launching import RunMpi


@pytest.mark.slow
@pytest.mark.parametrize(("num_ranks", "first_seed"), [(1, 0), (3, 20), (4, 40)])
def test_a_resumed_run_is_the_uninterrupted_run(run_mpi: RunMpi, num_ranks: int, first_seed: int) -> None:
    words = resume_loops.__file__, str(first_seed), str(first_seed + 12)
    if num_ranks == 1:
        job = run_mpi.finish(*run_mpi.start([sys.executable, *words]), timeout_s=200)
    else:
        job = run_mpi.launch(num_ranks, *words, timeout_s=200)
    assert job.rc == 0, job.output
    assert "all cases resume exactly" in job.output
