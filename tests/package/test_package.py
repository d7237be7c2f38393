"""The wheel and the sdist, installed outside the checkout, run ``hpcps demo``."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest
from launching import ROOT, RunMpi

pytestmark = pytest.mark.timeout(900)


def run(*words: object, cwd: Path) -> str:
    done = subprocess.run([*map(str, words)], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout without build products, which could hide a file that the package lacks."""
    copy = tmp_path_factory.mktemp("source")
    for name in run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT).splitlines():
        if (ROOT / name).is_file():
            (copy / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, copy / name)
    return copy


@pytest.fixture
def run_mpi(tmp_path: Path) -> Iterator[RunMpi]:
    runner = RunMpi(tmp_path)
    yield runner
    runner.end()


def install(package: Path, prefix: Path) -> Path:
    """Install into a new environment that borrows the dependencies and the MPI of this one; returns its Python."""
    venv.create(prefix, symlinks=True)
    python = prefix / "bin" / "python"
    site = Path(run(python, "-c", "import site; print(site.getsitepackages()[0])", cwd=prefix).strip())
    (site / "dependencies.pth").write_text(
        sysconfig.get_path("purelib")
    )  # its .pth files are not run: no editable hpcps
    for library in Path(sys.prefix, "lib").glob("libmpi*"):
        (prefix / "lib" / library.name).symlink_to(library)
    run(python, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "--ignore-installed", package, cwd=prefix)
    return python


@pytest.mark.parametrize("kind", [pytest.param("wheel", marks=pytest.mark.slow), "sdist"])
def test_the_installed_package_runs_the_demo(
    kind: str, source: Path, run_mpi: RunMpi, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = run_mpi.folder
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("HPCPS_EXT", "on")
    monkeypatch.setenv("HPCPS_CUDA", "off")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")  # mpirun
    run(sys.executable, "-m", "build", f"--{kind}", "--no-isolation", "--outdir", folder / "dist", source, cwd=folder)
    (package,) = (folder / "dist").iterdir()
    python = install(package, folder / "env")
    found = run(python, "-c", "import hpcps.kernels as k; print(k.available(), k.__file__)", cwd=folder)
    assert found.startswith(f"True {folder / 'env'}")

    command = [str(python.with_name("hpcps")), "demo", "--epochs", "4"]
    job = run_mpi.finish(*run_mpi.start(command), timeout_s=400)
    assert job.rc == 0, job.output
    rows = re.findall(r"^(torch DDP|hpcps \w+) .* ([\d.]+)% +([\d:]+)$", job.output, re.MULTILINE)
    assert [name for name, _, _ in rows] == ["torch DDP", "hpcps sync", "hpcps hybrid", "hpcps async"]
    assert all(float(accuracy) > 85 for _, accuracy, _ in rows)
    ddp, sync = ([int(size) for size in sizes.split(":")] for _, _, sizes in rows[:2])
    assert ddp == [30] * 4
    assert sync[0] > sync[3]
    assert "<svg" in (folder / "hpcps-demo" / "report.html").read_text()
