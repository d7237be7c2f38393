"""``make bench`` and its table. Runs no benchmark."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import dispatch
import pytest
from dispatch import BENCHMARKS, ROOT, Benchmark, main

ONE_THREAD = "OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1"


def make(*words: str) -> subprocess.CompletedProcess[str]:
    command = ["make", f"PYTHON={sys.executable}", *words]
    environ = {"PATH": os.environ["PATH"]}  # without the ONLY and MAKEFLAGS of a make that runs this test
    return subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--only=race,cpu,race -- --help {x}", ["python race.py --help {x}", "python exchange_cpu.py --help {x}"]),
        ("--only=scale -- --store", [f"PYTHONPATH=tests/support {ONE_THREAD} python scale.py --store"]),
        ("--only=real --programs=/other", ["PYTHONPATH=/other/libraries/site-packages python real.py"]),
        ("--only=loss", ["PYTHONPATH=ROOT/tests/support tests/net/inside.sh openmpi 4 python host_loss.py"]),
    ],
)
def test_commands(words: str, expected: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(dispatch, "run", lambda line: lines.append(" ".join(line).replace(sys.executable, "python")))
    assert main(words.split()) == 0
    assert [line.replace(str(ROOT), "ROOT").replace("tests/bench/", "") for line in lines] == expected


def test_every_script_exists() -> None:
    scripts = {each.script for each in BENCHMARKS.values()}
    assert scripts <= {path.name for path in (ROOT / "tests" / "bench").iterdir()}


def test_a_failure_ends_the_run_with_its_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "tests" / "bench" / "fails.py"
    script.parent.mkdir(parents=True)
    script.write_text("import os\nprint(os.environ['PYTHONPATH'], file=open('seen', 'a'), flush=True)\nos._exit(3)")
    monkeypatch.setattr(dispatch, "ROOT", tmp_path)
    monkeypatch.setattr(dispatch.signal, "signal", lambda *_: None)
    for name in "ab":
        monkeypatch.setitem(BENCHMARKS, name, Benchmark("fails.py", "", path=name))
    assert main(["--only=a,b"]) == 3
    assert (tmp_path / "seen").read_text() == "a\n"


def test_make_lists_the_benchmarks_without_an_environment(tmp_path: Path) -> None:
    listed = make("bench", f"VENV={tmp_path / 'none'}").stdout
    assert [line.split()[0] for line in listed.splitlines()] == list(BENCHMARKS)


def test_make_installs_what_the_benchmarks_need(tmp_path: Path) -> None:
    only = ",".join(BENCHMARKS)
    done = make("-n", "bench", f"ONLY={only}", f"PROGRAMS_DIR={tmp_path}", f"MPI_DIR={tmp_path}")
    assert done.returncode == 0, done.stderr
    for needed in ("build_ext", "stale_torchft.txt", "recommender_torchrec.txt", "programs/install.sh", "openmpi=="):
        assert needed in done.stdout


def test_an_unknown_name_is_refused_before_anything_is_built() -> None:
    done = make("-n", "bench", "ONLY=race,nett")
    assert done.returncode != 0
    assert "cannot run ONLY=race,nett: need some of race article" in done.stderr
    assert "build_ext" not in done.stdout
