"""``hpcps trace``: a dozen steps of all ranks as a timeline for Perfetto. A running job is asked for new ones."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.cli.output import write_private
from hpcps.core.units import format_seconds
from hpcps.errors import DataError
from hpcps.telemetry.config import USUAL_DIR

if TYPE_CHECKING:
    from hpcps.telemetry.reader import RunEvents, RunReader

__all__ = ["main", "make_parser"]

_HEAD = rb'\{"traceEvents": \[(\]|\{"ph": "M", "name": "process_name", "pid": \d+, "args": \{"name": "rank )'
_LOOK_S = 0.25


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's words."""
    parser = argparse.ArgumentParser(
        prog="hpcps trace",
        description="Write a timeline of a dozen steps: the next ones of a running job, else the last traced ones.",
        epilog="A job traces by itself with --trace-at STEP, and when a rank gets the signal USR2.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "run", metavar="RUN", type=Path, nargs="?", default=USUAL_DIR, help=f"its --log-dir; else {USUAL_DIR}"
    )
    parser.add_argument("--name", help="a trace that is there already, such as step-100 or request-1")
    parser.add_argument("--out", metavar="FILE", type=Path, help="the timeline; else trace.json in the folder")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: there is no such trace, or it cannot be written.
    """
    options = make_parser().parse_args(arguments)
    from hpcps.telemetry.reader import RunReader
    from hpcps.telemetry.trace import make_trace

    reader = RunReader(options.run)
    run = reader.read(most_steps=1)
    if not options.name and run.is_alive(time.time()):
        run = _ask(reader, run)
    names = list(dict.fromkeys(part.trace for part in run.traces))
    if not names:
        raise DataError(
            f"cannot show a trace of {str(run.folder)!r}: it has none, and makes no steps now; call this while the job"
            " trains, or start it with --trace-at STEP"
        )
    name = options.name or names[-1]
    if name not in names:
        raise DataError(f"cannot show trace {name!r}: there is none, need one of {', '.join(names)}; correct --name")
    trace, path = make_trace(run, name), options.out or options.run / "trace.json"
    text = json.dumps({"traceEvents": trace.events, "displayTimeUnit": "ms"})
    write_private(path, text, replaces=b"" if options.out else _HEAD)
    error = format_seconds(max(clock.error_s for clock in trace.clocks.values()))
    ranks = f"{len(trace.clocks)} of {run.runs[0].world_size} ranks"
    print(f"{name}: {format_seconds(trace.seconds)} on {ranks}, clocks aligned to within {error}")
    age_s = time.time() - max(part.t_s for part in run.traces if part.trace == name)
    print(f"traced {format_seconds(max(0.0, age_s))} ago")
    if len(names) > 1:
        print(f"others, for --name: {', '.join(each for each in names if each != name)}")
    print(f"timeline: {path}; open it in https://ui.perfetto.dev or chrome://tracing")
    return 0


def _ask(reader: RunReader, run: RunEvents) -> RunEvents:
    """The run once all its ranks have written a new trace, or the others will not."""
    from hpcps.core.events import TRACE_REQUEST
    from hpcps.telemetry.reader import SILENT_S

    request, began_s, before = run.folder / TRACE_REQUEST, run.runs[0].began_s, {part.trace for part in run.traces}
    try:
        request.touch(0o600)
    except OSError as error:
        raise DataError(f"cannot ask for a trace by {request}: {error.strerror}; let the job's owner ask") from error
    print("hpcps trace: waits for the job's next dozen steps", file=sys.stderr)
    try:
        num_parts = max(2, len(run.runs))  # one process has a worker's part and a server's
        while run.is_alive(time.time()) and run.runs[0].began_s == began_s:
            new = [part.t_s for part in run.traces if part.trace not in before]
            if len(new) >= num_parts or (new and time.time() > new[-1] + SILENT_S):
                break
            time.sleep(_LOOK_S)
            run = reader.read(most_steps=1)
    finally:
        request.unlink(missing_ok=True)
    return run
