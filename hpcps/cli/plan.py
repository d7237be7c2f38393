"""``hpcps plan``: forecast the throughput of DDP and of each mode before a job is submitted. Needs no MPI or torch."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence

from hpcps.core.paths import user_path

__all__ = ["main", "make_parser"]


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's arguments."""
    from hpcps.forecast.inputs import FLAGS

    parser = argparse.ArgumentParser(
        prog="hpcps plan",
        description="Forecast the throughput of DDP and of each mode, from a probe, an earlier run or the flags below."
        " Flags override measured values.",
        epilog="Example: hpcps plan --speeds 8x3:16x1 --workers-per-host 4 --links 25Gb/s --model-size 500MB"
        " --sample-time 15ms --global-batch 1024",
        allow_abbrev=False,
    )
    parser.add_argument(
        "source", metavar="PROFILE|RUN", nargs="?", type=user_path, help="a probe's profile.json, or a run's --log-dir"
    )
    for name, flag in FLAGS.items():
        parser.add_argument(name, metavar=flag.example, help=flag.help)
    parser.add_argument("--ddp", action="store_true", help="forecast for a DDP script, which cannot use async mode")
    parser.add_argument("--json", action="store_true", help="print the forecast as JSON")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command.

    Raises:
        HpcpsError: a value is missing or invalid, or the source cannot be read.
    """
    from hpcps.forecast.advice import as_text, make_forecast
    from hpcps.forecast.inputs import read_scenario

    options = make_parser().parse_args(arguments)
    plan = make_forecast(read_scenario(options))
    print(json.dumps(plan, indent=2) if options.json else as_text(plan))
    return 0
