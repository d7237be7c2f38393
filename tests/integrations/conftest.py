from __future__ import annotations

import pytest
from launching import RunMpi


@pytest.fixture
def run_mpi(tmp_path):
    runner = RunMpi(tmp_path)
    yield runner
    runner.end()
