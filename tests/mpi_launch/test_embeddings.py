"""The example with embedding tables, as users start it."""

from __future__ import annotations

import re

import pytest
from launching import ROOT, RunMpi

CTR = str(ROOT / "examples" / "ctr.py")


@pytest.mark.slow
def test_it_beats_a_logistic_regression(run_mpi: RunMpi) -> None:
    """The clicks are drawn so that words act in pairs."""
    found = []
    for flags in ([], ["--linear"]):
        job = run_mpi.launch(4, "--server-num", "2", "--log-dir", "logs", CTR, "--samples", "60000", *flags)
        assert job.rc == 0, job.output
        (auc,) = re.findall(r"hpcps: test_auc (0\.\d+), test_log_loss", job.output)
        found.append(float(auc))
    assert found[0] > found[1] + 0.02
