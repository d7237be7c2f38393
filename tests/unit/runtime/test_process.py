"""The per-process state: which settings override the script's, and when no job can start."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpcps.core.settings import Layer
from hpcps.errors import LaunchError
from hpcps.runtime.bootstrap import start
from hpcps.runtime.process import ProcessState


def test_command_line_layers_replace_the_file_of_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "run.toml").write_text("seed = 9\n")
    monkeypatch.setenv("HPCPS_CONFIG", str(tmp_path / "run.toml"))
    flags = (Layer(source="command line", values={"seed": "1"}),)
    assert [dict(found.values) for found in ProcessState().overrides()] == [{"seed": 9}]
    assert ProcessState(cli_layers=flags).overrides() == flags
    assert ProcessState(cli_layers=()).overrides() == ()


def test_no_job_starts_without_servers() -> None:
    process = ProcessState(servers_exited=True)
    with pytest.raises(LaunchError, match="^cannot start another job: the server processes exited"):
        start(process, {}, version="0")
