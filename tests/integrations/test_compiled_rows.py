"""A served module stays compiled while its rows move, wherever the script has put ``torch.compile``."""

import sys
from pathlib import Path

import pytest
from launching import STARTUP

SCRIPT = str(Path(__file__).with_name("scripts") / "train_compiled.py")
HPCPS = ["hpcps", "launch", "--ddp", "--worker-num=2", "--capacity-prior=3:1"]


@pytest.mark.slow
@pytest.mark.parametrize(("how", "rows"), [("inside", (12, 4)), ("outside", (12, 4)), ("inside fullgraph", (8, 8))])
def test_the_trunk_of_a_compiled_model(run_mpi, how, rows):
    command = ["env", f"PYTHONPATH={STARTUP}", sys.executable, "-m", *HPCPS, SCRIPT, *how.split()]
    job = run_mpi.finish(*run_mpi.start(command), timeout_s=120)
    for rank, count in enumerate(rows):
        assert f"rank {rank}: {count} compiled rows, agrees: True" in job.output, job.output
