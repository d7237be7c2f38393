"""``hpcps report``: diagnose the balance, bottleneck and speedup of a run from its events. Needs no MPI or live job."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from hpcps.cli.output import write_private
from hpcps.core.config import DEFAULT_DIR
from hpcps.core.paths import user_path

__all__ = ["main", "make_parser"]

_HEAD = rb'<!doctype html><html lang=en><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">'

MAX_STEPS = 10_000
"""Steps to read per rank; more would not change any median or plot."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's arguments."""
    parser = argparse.ArgumentParser(
        prog="hpcps report",
        description="Diagnose the bottleneck of a running or finished job, and write an HTML report with figures.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "runs",
        metavar="RUN",
        nargs="*",
        type=user_path,
        default=[Path(DEFAULT_DIR)],
        help="the run's --log-dir; give two to compare them",
    )
    parser.add_argument(
        "--out", metavar="FILE", type=user_path, help="output file; default: report.html in the first RUN"
    )
    parser.add_argument("--json", action="store_true", help="print the findings as JSON instead of writing the report")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: a run cannot be read or plotted.
    """
    parser = make_parser()
    options = parser.parse_args(arguments)
    if len(options.runs) > 2:
        parser.error(f"cannot compare {len(options.runs)} runs: need one or two; leave some out")
    from hpcps.telemetry.reader import read_run
    from hpcps.telemetry.summary import diagnose

    runs = [read_run(folder, most_steps=MAX_STEPS) for folder in options.runs]
    diagnoses = [diagnose(run) for run in runs]
    if options.json:
        found = [{"run": str(run.folder), **each.as_dict()} for run, each in zip(runs, diagnoses, strict=True)]
        print(json.dumps(found, indent=2))
        return 0
    from hpcps.telemetry.report import DiagnosedRun, make_page, make_text

    names = [folder.resolve().name for folder in options.runs]
    if len(set(names)) < len(names):
        names = [str(folder) for folder in options.runs]
    judged = [
        DiagnosedRun(name=name, run=run, diagnosis=each) for name, run, each in zip(names, runs, diagnoses, strict=True)
    ]
    path = options.out or options.runs[0] / "report.html"
    try:
        write_private(path, make_page(judged), replaces=b"" if options.out else _HEAD)
    finally:  # print last, because the reader may close the pipe; print even if the file failed
        print(make_text(judged))
    print(f"\nfigures: {path}")
    return 0
