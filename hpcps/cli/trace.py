"""``hpcps trace``: a Perfetto timeline of a dozen steps on all ranks. A running job is asked for a new trace."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from hpcps.cli.options import add_run_directory
from hpcps.cli.output import write_private
from hpcps.core.paths import user_path
from hpcps.core.units import format_seconds
from hpcps.errors import DataError

if TYPE_CHECKING:
    from hpcps.telemetry.reader import RunEvents, RunReader

__all__ = ["main", "make_parser"]

_HEAD = rb'\{"traceEvents": \[(\]|\{"ph": "M", "name": "process_name", "pid": \d+, "args": \{"name": "rank )'
_POLL_S = 0.25


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's arguments."""
    parser = argparse.ArgumentParser(
        prog="hpcps trace",
        description="Write a timeline of a dozen steps: the next ones of a running job, else the last traced ones.",
        epilog="A job also records a trace at --trace-at STEP, and when a rank receives SIGUSR2.",
        allow_abbrev=False,
    )
    add_run_directory(parser)
    parser.add_argument("--name", help="use an existing trace, such as step-100 or request-1")
    parser.add_argument("--out", metavar="FILE", type=user_path, help="output file; default: trace.json in RUN")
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
        run = _request_trace(reader, run)
    names = list(dict.fromkeys(part.trace for part in run.traces))
    if not names:
        raise DataError(
            f"cannot show a trace of {str(run.folder)!r}: it has none, and the job is not training; run this command"
            " during training, or start the job with --trace-at STEP"
        )
    name = options.name or names[-1]
    if name not in names:
        raise DataError(f"cannot show trace {name!r}: there is none, need one of {', '.join(names)}; correct --name")
    trace = make_trace(run, name)
    path = options.out or options.run / "trace.json"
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


def _request_trace(reader: RunReader, run: RunEvents) -> RunEvents:
    """Request a trace, and return the run once all ranks have written it or the missing ones have timed out."""
    from hpcps.core.events import TRACE_REQUEST
    from hpcps.telemetry.reader import SILENT_S

    request = run.folder / TRACE_REQUEST
    began_s = run.runs[0].began_s
    before = {part.trace for part in run.traces}
    try:
        request.touch(0o600)
    except OSError as error:
        raise DataError(
            f"cannot request a trace via {request}: {error.strerror}; run this as the job's owner"
        ) from error
    print("hpcps trace: waiting for the job's next dozen steps", file=sys.stderr)
    try:
        num_parts = max(2, len(run.runs))  # a single process writes a worker part and a server part
        while run.is_alive(time.time()) and run.runs[0].began_s == began_s:
            new = [part.t_s for part in run.traces if part.trace not in before]
            if len(new) >= num_parts or (new and time.time() > new[-1] + SILENT_S):
                break
            time.sleep(_POLL_S)
            run = reader.read(most_steps=1)
    finally:
        request.unlink(missing_ok=True)
    return run
