"""Import paths of the releases still resolve, and warn."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

RESOLVE_ALL = """
import importlib, inspect, warnings
from hpcps.core.deprecated import old_paths

warnings.simplefilter("ignore", DeprecationWarning)
for old, new in sorted(old_paths().items(), key=lambda pair: ":" not in pair[0]):  # names before submodules
    (module, _, name), (home, _, new_name) = old.partition(":"), new.partition(":")
    before, after = importlib.import_module(module), importlib.import_module(home)
    if "." in name:
        owner, member = name.split(".")
        assert isinstance(getattr(getattr(after, owner), member), property), old
        assert new_name.partition(".")[2] in inspect.getsource(after), old
    elif name:
        assert getattr(before, name) is getattr(after, new_name), old
    else:
        for each in getattr(after, "__all__", ()):
            assert f"{old}:{each}" in old_paths() or getattr(before, each) is getattr(after, each), (old, each)
"""

PROGRAM = """
import hpcps
from hpcps import native
from hpcps.config import CheckpointConfig, RunConfig
from hpcps.report.events import read_run

assert isinstance(native.why_not(), str) and hpcps.plan.CodecSpec.parse("int8").wire_bytes(256) == 257
assert RunConfig(checkpoint=CheckpointConfig(keep=2)).checkpoint.keep == 2
hpcps.run(lambda job: None, log={"dir": "run"})
assert read_run("run").is_over
"""


def run(code: str, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, check=False)


def test_every_old_path_leads_to_its_new_one(tmp_path: Path) -> None:
    done = run(RESOLVE_ALL, tmp_path)
    assert done.returncode == 0, done.stderr


def test_a_program_with_old_imports_runs_and_is_warned(tmp_path: Path) -> None:
    done = run(PROGRAM, tmp_path)
    assert done.returncode == 0, done.stderr
    assert "hpcps.report.events.read_run is deprecated; use hpcps.telemetry.reader.read_run" in done.stderr


def test_an_unknown_name_is_still_an_import_error() -> None:
    with pytest.raises(ImportError):
        from hpcps.config import Nothing  # noqa: F401
