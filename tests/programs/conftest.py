"""The folder of the libraries, without which no program runs, and the figures at the end of the output."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from program_table import MIN_BALANCED, PROGRAMS

VERDICTS = pytest.StashKey[dict[str, str]]()


@pytest.fixture(scope="session")
def libraries() -> Path:
    """The folder that ``install.sh`` has filled."""
    if "HPCPS_TEST_PROGRAMS" not in os.environ:
        pytest.skip("needs further libraries; run make test-programs")
    return Path(os.environ["HPCPS_TEST_PROGRAMS"]).resolve()


@pytest.fixture
def verdicts(pytestconfig: pytest.Config) -> dict[str, str]:
    """By program: balanced, even or wrong."""
    return pytestconfig.stash.setdefault(VERDICTS, {})


def pytest_unconfigure(config: pytest.Config) -> None:
    found = list(config.stash.get(VERDICTS, {}).values())
    if len(found) == len(PROGRAMS):
        num_balanced = found.count("balanced")
        num_wrong = found.count("wrong")
        state = "ok" if num_balanced >= MIN_BALANCED else "SHORT"
        print(f"figure programs_balanced {num_balanced} {MIN_BALANCED} {state}")
        print(f"figure programs_wrong {num_wrong} 0 {'SHORT' if num_wrong else 'ok'}")
