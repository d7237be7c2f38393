"""The plugin behind ``pytest --passed-dir``: it records each test that passes, and leaves out those recorded before.

full_run.py gives the folder, and empties it when the tree changes. Two kinds of runs must not use it: the ranks of
tests/mpi, where a test may pass on one rank only, and the coverage gate, which needs all of its tests.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import pytest


class PassedTests:
    def __init__(self, config: pytest.Config, folder: Path) -> None:
        if config.getoption("with_mpi", False) or config.getoption("cov_source", None):
            raise pytest.UsageError("cannot use --passed-dir with --with-mpi or --cov: these need all of their tests")
        # one record per command line, because a suite may run the same tests in several ways
        words = [word for word in config.invocation_params.args if str(folder) not in word]
        self._path = folder / hashlib.sha256(repr(words).encode()).hexdigest()[:16]
        self._is_worker = hasattr(config, "workerinput")
        self._not_passed: set[str] = set()
        if self._is_worker:
            self._earlier = set(config.workerinput["passed_tests"])
        else:
            folder.mkdir(parents=True, exist_ok=True)
            self._path.touch()
            self._earlier = set(self._path.read_text().splitlines())

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """All xdist workers must select the same tests, also one that replaces a crashed worker later."""
        node.workerinput["passed_tests"] = sorted(self._earlier)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._earlier])
        items[:] = [item for item in items if item.nodeid not in self._earlier]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed:
            self._not_passed.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._not_passed and not self._is_worker:
            with self._path.open("a") as record:
                record.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._earlier and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._earlier:
            terminalreporter.write_line(f"{len(self._earlier)} more tests passed in an earlier run on this tree")
