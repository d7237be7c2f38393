"""``make test-full`` resumes on an unchanged tree, and nothing else leaves out tests. Toy suites stand in for ours."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from full_run import LONG_SUITES
from launching import ROOT

pytestmark = pytest.mark.slow

MAKEFILE = """
first last:
\t@echo $@ >>build/ran
toy chaos:
\t@{python} -m pytest -p xdist {flags} --passed-dir=$(PASSED_DIR) test_toy.py
\t@test "$$FAULT" != after
"""
TOY = """
import os, pathlib, signal, pytest

FAULT = os.environ["FAULT"]

@pytest.fixture(autouse=True)
def _own_opened_files(name):  # replaces the fixture that imports hpcps
    with open("build/ran", "a") as ran:
        print(name, file=ran)
    yield
    assert (name, FAULT) != ("b", "teardown")

@pytest.mark.parametrize("name", "abc")
def test_it(name):
    if name == "b":
        assert FAULT != "failure"
        if FAULT == "crash":
            os._exit(1)
        if FAULT == "edit":
            pathlib.Path("new.txt").touch()
        if FAULT.startswith("SIG"):
            os.killpg(0, getattr(signal, FAULT))
"""
EVERYTHING = "a b c first last"


def make_tree(tree: Path, flags: str = "") -> None:
    (tree / "Makefile").write_text(MAKEFILE.format(python=sys.executable, flags=flags))
    (tree / "test_toy.py").write_text(TOY)
    shutil.copy(ROOT / "tests" / "conftest.py", tree)
    (tree / ".gitignore").write_text("build/\n__pycache__/\n")
    (tree / "build").mkdir()
    subprocess.run(["git", "init", "-q"], cwd=tree, check=True)


def run(tree: Path, fault: str = "", *, settings: str = "", verb: str = "toy", flags=()) -> tuple[str, str]:
    """What ran, and the summary. The run must succeed exactly if it has no fault."""
    (tree / "build" / "ran").write_text("")
    support = ROOT / "tests" / "support"
    done = subprocess.run(
        [sys.executable, support / "full_run.py", "--settings", settings, *flags, "first", verb, "last"],
        cwd=tree,
        env={"PATH": os.environ["PATH"], "PYTHONPATH": support, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "FAULT": fault},
        capture_output=True,
        text=True,
        start_new_session=True,  # the toy signals its process group
        check=False,
    )
    assert bool(done.returncode) == bool(fault), done.stdout + done.stderr
    return " ".join(sorted((tree / "build" / "ran").read_text().split())), done.stdout.partition("=== suites")[2]


@pytest.mark.full(ci=1)
@pytest.mark.parametrize(
    ("fault", "flags", "again"),
    [("failure", "", "b"), ("teardown", "", "b"), ("after", "", ""), ("after", "-n 2", ""), ("crash", "-n 2", "b")],
)
def test_a_run_continues_after_a_failure_and_repeats_only_that(
    tmp_path: Path, fault: str, flags: str, again: str
) -> None:
    make_tree(tmp_path, flags)
    ran, summary = run(tmp_path, fault)
    assert ran == EVERYTHING
    assert re.findall(r"min \d\d s  (.*)", summary) == ["passed", "FAILED", "passed", "2 of 3 suites passed"]
    assert run(tmp_path)[0] == again
    _, summary = run(tmp_path)
    assert summary.count("passed earlier") == 3
    assert summary.endswith("only after a failure on the same tree: toy\n")


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("fault", ["SIGTERM", "SIGKILL"])
def test_an_interrupted_run_resumes_at_its_test(tmp_path: Path, fault: str) -> None:
    make_tree(tmp_path)
    ran, summary = run(tmp_path, fault)
    assert ran == "a b first"
    assert ("INTERRUPTED" in summary) == (fault == "SIGTERM")
    assert run(tmp_path)[0] == "b c last"


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("change", ["", "touch new.txt", "chmod +x Makefile", "rm -rf .git", "echo >>test_toy.py"])
def test_a_change_of_files_or_settings_starts_over(tmp_path: Path, change: str) -> None:
    make_tree(tmp_path)
    run(tmp_path, "failure")
    subprocess.run(change, shell=True, cwd=tmp_path, check=True)
    assert run(tmp_path, settings="" if change else "mpich")[0] == EVERYTHING


@pytest.mark.full(ci=2)
@pytest.mark.parametrize(
    ("path", "again"),
    [
        ("README.md", "b first last"),
        ("tests/unit/core/test_new.py", "b first last"),
        ("tests/release/0.3.0.json", "b first last"),
        ("tests/mpi_launch/test_new.py", EVERYTHING),
        ("tests/support/new.py", EVERYTHING),
        ("hpcps/new.py", EVERYTHING),
    ],
)
def test_a_long_suite_starts_over_only_for_files_that_it_reads(tmp_path: Path, path: str, again: str) -> None:
    make_tree(tmp_path)
    run(tmp_path, "failure", verb="chaos")
    (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / path).touch()
    assert run(tmp_path, verb="chaos")[0] == again


def test_another_checkout_resumes_from_tracked_records_only_on_request(tmp_path: Path) -> None:
    first = tmp_path / "first"
    first.mkdir()
    make_tree(first)
    run(first, "failure", flags=["--records=kept"])
    second = shutil.copytree(first, tmp_path / "second")
    (second / "Makefile").chmod(0o600)
    assert run(second, flags=["--records=kept"])[0] == "b"
    assert run(second)[0] == EVERYTHING


def test_a_folder_with_other_files_cannot_hold_the_records(tmp_path: Path) -> None:
    make_tree(tmp_path)
    assert run(tmp_path, "refused", flags=["--records=."]) == ("", "")


@pytest.mark.parametrize("verb", LONG_SUITES)
def test_a_long_suite_starts_over_for_the_pages_that_it_opens(verb: str) -> None:
    paths = LONG_SUITES[verb]
    assert all((ROOT / path).exists() for path in paths)
    sources = "".join(path.read_text() for path in (ROOT / paths[0]).rglob("*.py"))
    opened = set(re.findall(r'([\w-]+\.md)"', sources))
    assert opened == {Path(path).name for path in paths if path.endswith(".md")}


@pytest.mark.full
def test_suites_that_ran_on_a_changed_tree_do_not_count(tmp_path: Path) -> None:
    make_tree(tmp_path)
    assert run(tmp_path, "edit")[1].count("new.txt changed during the run") == 2
    (tmp_path / "new.txt").unlink()
    assert run(tmp_path)[0] == "a b c last"


@pytest.mark.parametrize(
    ("words", "resumes"),
    [("test", False), ("coverage test-mpi PASSED_DIR=given", False), ("test-pure PASSED_DIR=given", True)],
)
def test_which_verbs_leave_out_passed_tests(words: str, resumes: bool) -> None:
    variables = {"PATH": os.environ["PATH"], "VENV": sys.prefix, "PASSED_DIR": "inherited"}
    commands = subprocess.check_output(["make", "--dry-run", *words.split()], cwd=ROOT, env=variables, text=True)
    assert "-m pytest" in commands
    assert ("--passed-dir" in commands) == resumes
