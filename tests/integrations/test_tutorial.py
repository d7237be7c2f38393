"""The tutorial's script and commands print what the page shows."""

import re
import shlex
import sys

import pytest
from launching import ROOT

PAGE = (ROOT / "docs" / "tutorial.md").read_text()


def run_line(run_mpi, start):
    """Run the page's one command that starts with these words."""
    (line,) = re.findall(rf"^{start} .*", PAGE, re.MULTILINE)
    job = run_mpi.finish(*run_mpi.start([sys.executable, "-m", *shlex.split(line)]), timeout_s=240)
    assert job.rc == 0, job.output
    return job.output


@pytest.mark.slow
def test_the_script_is_balanced_and_ends_with_the_weights_of_torchrun(run_mpi):
    (script,) = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    (result,) = set(re.findall(r"^weight norm .*", PAGE, re.MULTILINE))
    (run_mpi.folder / "train.py").write_text(script)
    output = run_line(run_mpi, "hpcps launch")
    assert result in output
    assert "balancing behind forward: faster workers compute rows of Linear for slower ones" in output
    assert "gain over equal batches: " in run_line(run_mpi, "hpcps report")
