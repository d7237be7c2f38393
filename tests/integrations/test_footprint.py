"""What a running job has replaced is what the table of patches says."""

import json
import re
import sys
from pathlib import Path

import pytest

from hpcps.core.patch_table import PATCHES, Use

SCRIPT = Path(__file__).parent / "scripts" / "footprint.py"


@pytest.mark.parametrize(
    ("flags", "uses"),
    [
        pytest.param("", Use.DDP | Use.BALANCING, marks=pytest.mark.slow),
        pytest.param("--heterogeneous=off", Use.DDP, marks=pytest.mark.slow),
        pytest.param("--heterogeneous=off --sync-mode=hybrid", Use.DDP | Use.HYBRID, marks=pytest.mark.slow),
    ],
    ids=["balanced", "off", "hybrid"],
)
def test_a_job_replaces_the_attributes_of_the_table_and_no_others(run_mpi, flags, uses):
    launch = [sys.executable, "-m", "hpcps", "launch", "--ddp", "--worker-num=2", *flags.split(), str(SCRIPT)]
    job = run_mpi.finish(*run_mpi.start(launch, {}), timeout_s=120)
    assert job.rc == 0, job.output
    found = json.loads(re.search(r"footprint (.*)", job.output)[1])
    assert found["unlisted"] == []
    for number in found["loaded"]:
        row = PATCHES[number]
        names = {name for each, name in found["listed"] if each == number}
        if not row.use & uses:
            assert not names, row
        elif row.is_family:
            assert {"allreduce", "allgather", "barrier"} <= names
        else:
            assert names >= set(row.names) - set(row.optional), row
