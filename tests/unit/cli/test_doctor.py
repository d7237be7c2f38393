"""``hpcps doctor`` as a single process: missing packages, and the exit code."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from hpcps.cli import doctor
from hpcps.cli.main import main
from hpcps.errors import LaunchError


@pytest.fixture(autouse=True)
def no_mpi(monkeypatch: pytest.MonkeyPatch) -> None:
    """As on a laptop; the tests of MPI start whole jobs."""
    monkeypatch.setattr("hpcps.launch.environment.is_installed", lambda name: False)
    for name in ("PMIX_RANK", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_ID"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def test_one_process_reports_the_skipped_checks(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    code = main(["doctor", "--log-dir", str(tmp_path)])
    text = capsys.readouterr().out
    assert code == 0, text
    assert text.startswith("OK: 1 rank on 1 host\n")
    assert "  MPI         none, which is enough for one process\n" in text
    assert f"  --log-dir   OK, can write under {tmp_path}\n" in text
    assert text.endswith("\nNot checked: links between hosts. Run the doctor under mpirun or srun, or with -n 4.\n")


def test_missing_parts_are_findings_and_no_traceback(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "h5py", None)
    monkeypatch.delitem(sys.modules, "hpcps.engine.device.info", raising=False)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert main(["doctor", "--json"]) == 1
    found = json.loads(capsys.readouterr().out)
    assert not found["is_well"] and len(found["ranks"]) == 1
    assert [(each["line"], each["remedy"]) for each in found["findings"]] == [
        ("software", "pip install --force-reinstall torch"),
        ("software", "pip install --force-reinstall h5py"),
    ]


def test_an_mpi_that_does_not_load_is_a_finding(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*, begins: bool) -> str:
        raise LaunchError("cannot load MPI: no libmpi.so; install one")

    monkeypatch.setattr("hpcps.launch.environment.is_installed", lambda name: name == "mpi4py")
    monkeypatch.setattr("hpcps.transport.world.load_library", fail)
    assert main(["doctor"]) == 1
    text = capsys.readouterr().out
    assert "FAIL: cannot load MPI: no libmpi.so. Fix: install one\n" in text


def test_a_wrong_flag_is_refused_once(capsys: pytest.CaptureFixture[str]) -> None:
    for rank, times in (("0", 1), ("1", 0)):
        assert doctor.main(["--log-dri", "x"], {"PMI_SIZE": "2", "PMI_RANK": rank}) == 2
        assert capsys.readouterr().err.count("hpcps doctor: cannot accept flag '--log-dri'") == times
