"""``hpcps top``: a run as it is now, in a terminal. Reads events, so it runs wherever the folder can be seen."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from hpcps.errors import NotBuiltError
from hpcps.telemetry.config import USUAL_DIR

__all__ = ["main", "make_parser"]


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's words."""
    parser = argparse.ArgumentParser(
        prog="hpcps top",
        description="Watch a run, or look at one that is over: the verdict, the servers, and a row a worker.",
        epilog="Keys: arrows and pages scroll, s sorts, q quits.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "run", metavar="RUN", type=Path, nargs="?", default=USUAL_DIR, help=f"its --log-dir; else {USUAL_DIR}"
    )
    parser.add_argument("--once", action="store_true", help="print it and end, as without a terminal")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: the run cannot be read, or textual is not installed.
    """
    options = make_parser().parse_args(arguments)
    from hpcps.telemetry.reader import RunReader

    try:
        from hpcps.telemetry.top import Top, View, as_text, look
    except ImportError as error:
        raise NotBuiltError(f"cannot show a run: {error}, need textual; run pip install textual") from error
    reader = RunReader(options.run)
    if options.once or not (sys.stdout.isatty() and sys.stdin.isatty()):
        print(as_text(look(reader)).encode(sys.stdout.encoding, "replace").decode(sys.stdout.encoding))
        return 0
    has_begun = any(options.run.glob("events-r*.jsonl"))
    top = Top(
        reader, look(reader) if has_begun else View(title=str(options.run), verdict="waits for a job to log there")
    )
    top.run(mouse=False)
    return top.return_code or 0
