"""``hpcps demo``: train a small real dataset with torch DDP and in each mode of hpcps, and compare them.

Without a launcher it starts a server and emulated workers on this host. Under mpirun or srun it is one rank of the job.
"""

from __future__ import annotations

import argparse
import os
import shlex
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.cli import launch
from hpcps.cli.output import write_private
from hpcps.core.paths import user_path
from hpcps.core.settings import SETTINGS
from hpcps.demo import WARMUP_EPOCHS
from hpcps.errors import ConfigError, HpcpsError, StorageError

if TYPE_CHECKING:
    from hpcps.demo.training import Result
    from hpcps.runtime.job import Job

__all__ = ["main", "make_parser"]

_MODES = ("sync", "hybrid", "async")
_DDP = "torch DDP (gloo)"
_SPEEDS = (3.0, 2.0, 1.0, 1.0)
_SAMPLE_S = 0.006
"""Time per sample at speed 1: far above the real cost, so that the emulated devices set the pace even on two cores."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps demo",
        description="Train a small network on handwritten digits with torch DDP and in each mode of hpcps, print one"
        " table and write a report. Without a launcher, the demo emulates four workers of different speeds on this"
        " host. Under mpirun or srun, the demo uses the job's hosts at their real speeds, with one rank as the server.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "--out",
        metavar="DIR",
        type=user_path,
        default="hpcps-demo",
        help="logs, events and report (default: hpcps-demo)",
    )
    parser.add_argument(
        "--epochs", metavar="N", type=_epochs, default=8, help="epochs of each run, at least 4 (default: 8)"
    )
    parser.add_argument(
        "--emulate-speeds",
        "--emulate_speeds",
        metavar="A:B:...",
        type=_speeds,
        default=(),
        help="relative speed of each worker (default: 3:2:1:1, or the real speeds under a launcher)",
    )
    return parser


def _epochs(text: str) -> int:
    if not text.isdecimal() or int(text) <= WARMUP_EPOCHS:
        raise argparse.ArgumentTypeError(
            f"got {text!r}, need an integer above {WARMUP_EPOCHS}, the epochs of the warm-up"
        )
    return int(text)


def _speeds(text: str) -> tuple[float, ...]:
    try:
        return tuple(SETTINGS["emulate.speeds"].read(text))
    except ConfigError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command; returns the job's exit code."""
    from hpcps.launch.environment import launched_rank

    options = make_parser().parse_args(arguments)
    directory = options.out.absolute()
    if launched_rank(environ) is None:
        _make_directory(directory)
        speeds = options.emulate_speeds or _SPEEDS
        flags = [f"--out={directory}", f"--epochs={options.epochs}", f"--emulate-speeds={_join(speeds)}"]
        return launch.main(["-n", str(len(speeds) + 1), "-m", "hpcps", "demo", *flags], environ)
    from hpcps.runtime.failures import abort_on_error
    from hpcps.runtime.process import PROCESS

    with abort_on_error(PROCESS):
        _make_directory(directory)
        results = _train(directory, options.epochs, options.emulate_speeds)
    if results:
        print(_table(results, options.emulate_speeds))
        print(_write_report(directory))
    return 0


def _make_directory(directory: Path) -> None:
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=directory).close()
    except OSError as error:
        raise StorageError(f"cannot write to {directory}: {error.strerror}; pass another directory to --out") from error


def _train(directory: Path, num_epochs: int, speeds: tuple[float, ...]) -> dict[str, Result]:
    """Run one job per row of the table. Returns the results on the first worker, and nothing on other ranks."""
    import hpcps
    from hpcps.demo.training import check_shared, train_ddp, train_hpcps
    from hpcps.telemetry.reader import read_run

    def with_hpcps(job: Job) -> Result | None:
        check_shared(job, directory)
        if job.is_first:
            print(f"hpcps demo: training with hpcps in {mode} mode", flush=True)
        result = train_hpcps(job, num_epochs)
        return result if job.is_first else None

    def with_ddp(job: Job) -> Result | None:
        if job.is_first:
            print("hpcps demo: training with torch DDP", flush=True)
        sample_s = _SAMPLE_S / speeds[job.worker_index] if speeds else 0.0
        links = [link for network in read_run(directory / _MODES[0]).networks for link in network.links]
        result = train_ddp(job, num_epochs, sample_s=sample_s, directory=directory, links=links)
        return result if job.is_first else None

    def log(name: str) -> dict[str, object]:
        return {"dir": str(directory / name), "level": "warning", "progress_s": 5.0}

    results = {}
    for mode in _MODES:
        emulate = {"speeds": speeds, "sample_s": _SAMPLE_S}
        results[mode] = hpcps.run(with_hpcps, sync_mode=mode, heterogeneous=True, emulate=emulate, log=log(mode))
    results = {_DDP: hpcps.run(with_ddp, log=log("ddp")), **results}
    return {name: result for name, result in results.items() if result is not None}


def _table(results: Mapping[str, Result], speeds: Sequence[float]) -> str:
    rows = [("", "samples/s", "vs DDP", "total time", "test accuracy", "local batch sizes")]
    for name, result in results.items():
        rows.append(
            (
                name if name == _DDP else f"hpcps {name}",
                f"{result.samples_per_s:,.0f}",
                f"{result.samples_per_s / results[_DDP].samples_per_s:.2f}x",
                f"{result.total_s:.1f} s",
                f"{result.test_accuracy:.1%}",
                _join(result.local_batches),
            )
        )
    lines = [f"{row[0]:<16}{''.join(f'{cell:>15}' for cell in row[1:-1])}   {row[-1]}" for row in rows]
    if speeds:
        s_star = sum(speeds) / len(speeds) / min(speeds)
        note = f"Emulated worker speeds {_join(speeds)}: balancing can gain at most {s_star:.2f}x."
    else:
        note = "Real worker speeds. The model is tiny, so latency counts more here than in a real job."
    timing = "Throughput is measured after the warm-up; the total time includes it."
    advice = "Begin with sync mode: the other modes may need more steps to reach the same loss."
    return "\n".join(["", *lines, "", note, timing, advice])


def _write_report(directory: Path) -> str:
    """Write the report of the sync run; returns a line that says where it is, or how to get it."""
    from hpcps.telemetry.reader import read_run
    from hpcps.telemetry.report import DiagnosedRun, make_page
    from hpcps.telemetry.summary import diagnose

    run = read_run(directory / "sync")
    path = directory / "report.html"
    try:
        write_private(path, make_page([DiagnosedRun(name="sync", run=run, diagnosis=diagnose(run))]))
    except HpcpsError as error:
        return f"No report: {error}; then run hpcps report {shlex.quote(str(run.folder))}"
    return f"Report: {path}"


def _join(numbers: Sequence[float]) -> str:
    return ":".join(f"{number:g}" for number in numbers)
