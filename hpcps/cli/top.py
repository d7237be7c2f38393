"""``hpcps top``: a live view of a run in the terminal. It reads events, so it only needs the log directory."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from hpcps.cli.options import add_run_directory
from hpcps.errors import NotBuiltError

__all__ = ["main", "make_parser"]


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's arguments."""
    parser = argparse.ArgumentParser(
        prog="hpcps top",
        description="Monitor a running or finished job: the bottleneck diagnosis, the servers, and one row per worker.",
        epilog="Keys: arrows and page up/down scroll, s sorts, q quits.",
        allow_abbrev=False,
    )
    add_run_directory(parser)
    parser.add_argument("--once", action="store_true", help="print one snapshot and exit; default without a terminal")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: the run cannot be read, or textual is not installed.
    """
    options = make_parser().parse_args(arguments)
    from hpcps.telemetry.reader import RunReader

    try:
        from hpcps.telemetry.top import Top, View, as_text, read_view
    except ImportError as error:
        raise NotBuiltError(f"cannot show a run: {error}, need textual; run pip install textual") from error
    reader = RunReader(options.run)
    if options.once or not (sys.stdout.isatty() and sys.stdin.isatty()):
        print(as_text(read_view(reader)).encode(sys.stdout.encoding, "replace").decode(sys.stdout.encoding))
        return 0
    has_begun = any(options.run.glob("events-r*.jsonl"))
    top = Top(
        reader,
        read_view(reader) if has_begun else View(title=str(options.run), diagnosis="waiting for a job to log here"),
    )
    top.run(mouse=False)
    return top.return_code or 0
