"""``hpcps report``: is a run balanced, what does it wait for, did it pay. Reads events; needs no MPI and no job."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

from hpcps.cli.output import write_private
from hpcps.telemetry.config import USUAL_DIR

__all__ = ["main", "make_parser"]

_HEAD = rb'<!doctype html><html lang=en><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">'

MOST_STEPS = 10_000
"""Of a rank: more change no median and no line."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's words."""
    parser = argparse.ArgumentParser(
        prog="hpcps report",
        description="Say what holds a run back, finished or not, and write a page of figures.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "runs", metavar="RUN", nargs="*", type=Path, default=[Path(USUAL_DIR)], help="its --log-dir; two are compared"
    )
    parser.add_argument("--out", metavar="FILE", type=Path, help="the page; else report.html in the first folder")
    parser.add_argument("--json", action="store_true", help="print the findings for a machine, and write no page")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: a run cannot be read or drawn.
    """
    parser = make_parser()
    options = parser.parse_args(arguments)
    if len(options.runs) > 2:
        parser.error(f"cannot compare {len(options.runs)} runs: need one or two; leave some out")
    from hpcps.telemetry.reader import read_run
    from hpcps.telemetry.summary import judge

    runs = [read_run(folder, most_steps=MOST_STEPS) for folder in options.runs]
    verdicts = [judge(run) for run in runs]
    if options.json:
        found = [{"run": str(run.folder), **verdict.described()} for run, verdict in zip(runs, verdicts, strict=True)]
        print(json.dumps(found, indent=2))
        return 0
    from hpcps.telemetry.figures import Judged
    from hpcps.telemetry.report import make_page, make_text

    names = [folder.resolve().name for folder in options.runs]
    if len(set(names)) < len(names):
        names = [str(folder) for folder in options.runs]
    judged = [Judged(name=name, run=run, verdict=each) for name, run, each in zip(names, runs, verdicts, strict=True)]
    path = options.out or options.runs[0] / "report.html"
    try:
        write_private(path, make_page(judged), replaces=b"" if options.out else _HEAD)
    finally:  # after the page, as whoever reads this may stop; also where there is none
        print(make_text(judged))
    print(f"\nfigures: {path}")
    return 0
