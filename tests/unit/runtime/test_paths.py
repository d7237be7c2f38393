"""A path means what it meant where it was written, and the script overrides the defaults of a batch job."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import hpcps
import hpcps.torch as ht
from hpcps.checkpoint.location import read_record
from hpcps.core.config import CheckpointConfig
from hpcps.core.settings import Layer, resolve
from hpcps.runtime.process import PROCESS
from hpcps.runtime.start_settings import SCRIPT, with_absolute_paths

PATHS = ("checkpoint.dir", "checkpoint.default_dir", "log.dir", "log.tensorboard", "tables.dir", "emulate.trace")


@pytest.fixture(autouse=True)
def directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sub").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("SLURM_RESTART_COUNT", raising=False)


@pytest.fixture
def batch_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As under ``hpcps launch --requeue``."""
    values = {"heterogeneous": "on", "log.dir": "logs-7", "checkpoint.default_dir": "saved-7"}
    monkeypatch.setattr(PROCESS, "default_layers", (Layer(source="defaults", values=values),))
    monkeypatch.setattr(PROCESS, "start_dir", str(tmp_path))


def train(folder: str | Path | None, before: Callable[[Any], object] = lambda _: None, **settings: Any) -> bool:
    """Train an epoch, and return whether the job resumed."""

    def script(job: Any) -> bool:
        model = torch.nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(torch.ones(8, 1), 4, job)
        before(job)
        resumed = folder is not None and job.checkpoint(folder)
        for _ in job.epochs(1):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
        return resumed

    return hpcps.run(script, **settings)


def saved(root: Path) -> list[str]:
    return sorted(str(path.parent.relative_to(root)) for path in root.rglob("step-00000002"))


@pytest.mark.parametrize("name", PATHS)
def test_every_path_setting_becomes_absolute(name: str, tmp_path: Path) -> None:
    def found(source: str, text: str) -> str:
        section, field = name.split(".")
        config = with_absolute_paths(resolve([Layer(source=source, values={name: text})]), "/start")
        return getattr(getattr(config, section), field)

    assert found(SCRIPT, "~/a") == found("command line", "~/a") == f"{tmp_path}/home/a"
    assert (found(SCRIPT, "a"), found("command line", "a"), found(SCRIPT, "")) == (f"{tmp_path}/a", "/start/a", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "given", "expected"),
    [("a", "", "sub/a"), (Path("~/a"), "", "home/a"), (None, "a", "a"), ("", "~/a", "home/a")],
)
def test_a_directory_is_fixed_when_it_is_named(tmp_path: Path, folder: str | None, given: str, expected: str) -> None:
    train(folder, lambda _: os.chdir("sub"), checkpoint={"dir": given})
    assert saved(tmp_path) == [expected]


@pytest.mark.slow
@pytest.mark.usefixtures("batch_job")
@pytest.mark.parametrize(
    ("folder", "given", "expected"), [(None, "", "saved-7"), ("", "", "saved-7"), ("a", "", "a"), (None, "b", "b")]
)
def test_the_script_overrides_the_default_directory(
    tmp_path: Path, folder: str | None, given: str, expected: str
) -> None:
    train(folder, checkpoint={"dir": given})
    assert saved(tmp_path) == [expected]
    recorded = read_record(CheckpointConfig(default_dir="saved-7")).directory
    assert recorded == ("" if expected == "saved-7" else str(tmp_path / expected))


@pytest.mark.usefixtures("batch_job")
def test_the_script_overrides_the_other_defaults(tmp_path: Path) -> None:
    config = hpcps.run(lambda job: job.loop.config, heterogeneous=False, log={"dir": "own"})
    assert (config.heterogeneous, config.log.dir) == (False, str(tmp_path / "own"))
    assert not (tmp_path / "logs-7").exists()


@pytest.mark.parametrize(("folder", "warns"), [("a", True), ("./b", False)])
def test_an_overridden_directory_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], folder: str, warns: bool
) -> None:
    train(folder, checkpoint={"dir": "b"})
    assert saved(tmp_path) == ["b"]
    assert (f"checkpoints go to {tmp_path}/b, not to job.checkpoint(" in capsys.readouterr().err) == warns


@pytest.mark.usefixtures("batch_job")
def test_a_directory_that_is_named_too_late_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    train("a", lambda job: job.checkpoint())
    assert saved(tmp_path) == ["saved-7"]
    assert "call it once, before the first epoch" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("batch_job")
@pytest.mark.parametrize(("second", "attempt", "starts_over"), [("a", "1", False), ("b", "1", True), ("b", "0", False)])
def test_a_requeued_job_that_names_another_directory_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], second: str, attempt: str, starts_over: bool
) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    train("a")
    monkeypatch.setenv("SLURM_RESTART_COUNT", attempt)
    assert train(second) == (second == "a")
    assert ("training starts over" in capsys.readouterr().err) == starts_over
    assert read_record(CheckpointConfig(default_dir="saved-7")).started_over == starts_over
