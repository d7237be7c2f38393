"""``hpcps demo`` refuses bad arguments before it starts a rank. ``tests/package`` runs the demo itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from hpcps.cli.main import main


@pytest.mark.parametrize("flag", ["--epochs=3", "--epochs=x", "--emulate-speeds=1:0", "--emulate-speeds=fast"])
def test_a_bad_value_is_refused(flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["demo", flag])
    assert f"got {flag.partition('=')[2]!r}, need" in capsys.readouterr().err


def test_a_file_in_place_of_the_directory_stays(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text("mine")
    assert main(["demo", "--out", str(tmp_path / "file")]) == 1
    assert capsys.readouterr().err.endswith("File exists; pass another directory to --out\n")
    assert (tmp_path / "file").read_text() == "mine"
