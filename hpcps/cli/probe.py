"""``hpcps probe``: run only the warm-up of a script, then print and save the cluster's performance on it.

Started directly, it launches the ranks as ``hpcps launch`` does; under mpirun or srun it is one rank. A ``SystemExit``
ends the training loop, so the rest of the script does not run. No checkpoint is read or written.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpcps.cli import run
from hpcps.cli.launch import start_ranks
from hpcps.cli.options import TieredParser, add_flags, add_launcher_flags, add_output_directory, read_request
from hpcps.cli.output import write_private
from hpcps.errors import DataError

__all__ = ["main", "make_parser"]

_HEAD = rb'\{\s*"version": \d+,\s*"s_star"'
_DEFAULT_FLAG = "--set=capacity.warmup_steps=40"
_FORCED_FLAGS = (
    "--set=capacity.probe=on", "--set=capacity.rebalance=off", "--capacity-prior=", "--heterogeneous=on",
    "--sync-mode=sync", "--local-steps=off", "--checkpoint-dir=", "--fault-tolerant=off", "--tensorboard=",
    "--prometheus=", "--wandb=", "--mlflow=",
)  # fmt: skip
"""These override the user's flags, so that probing the command line of a real run leaves its files untouched."""
_NOTICE = "the script stops after its warm-up; until then it writes its own files as usual"


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = TieredParser(
        everyday=("--num-ranks", "--worker-num", "--server-num", "--ddp", "--out"),
        prog="hpcps probe",
        usage="hpcps probe [flags] script.py [arguments]",
        description="Train about forty batches in sync mode, print throughput, bandwidth and memory use, and save them"
        " as profile.json in --out. The probe can start its own ranks, or run under mpirun or srun.",
        epilog=f"Checkpoints and --log-dir are not touched. {_NOTICE.capitalize()}.",
    )
    add_launcher_flags(parser)
    add_output_directory(parser, "hpcps-probe")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command, and return the job's exit code.

    Raises:
        HpcpsError: the command line is invalid, or the script trains too few steps to measure.
    """
    from hpcps.launch.environment import launched_rank
    from hpcps.launch.slurm import components

    rank = launched_rank(environ)
    with run.report_once(is_rank=rank is not None):
        request = read_request(make_parser(), arguments, environ)
        directory = make_parser().parse_args(request.flags).out.absolute()
        given = [flag for flag in request.flags if not flag.startswith("--out=")]
        flags = [_DEFAULT_FLAG, *given, *_FORCED_FLAGS, f"--log-dir={directory}"]
        config = read_request(make_parser(), flags, environ).resolved.config
        if request.show_config:
            return run.main(flags, environ)
        run.check_program(request.program, "hpcps probe")
    wants_ranks = (
        config.worker_num or config.worker_endpoints or sum(each.num_tasks for each in components(environ)) > 1
    )
    if rank is None and (request.num_ranks > 1 or (wants_ranks and not request.num_ranks)):
        return start_ranks("probe", request, environ)
    began_s = time.time()
    if not rank:
        print(f"hpcps probe: {_NOTICE}", file=sys.stderr, flush=True)
    try:
        run.main([*flags, "--", *request.program], environ)
    except SystemExit as end:
        if end.code:
            raise
    if not rank:
        _print_profile(directory, began_s=began_s)
    return 0


def _print_profile(directory: Path, *, began_s: float) -> None:
    from hpcps.telemetry.profile import make_profile
    from hpcps.telemetry.reader import read_run

    events = read_run(directory) if any(directory.glob("events-r*.jsonl")) else None
    if events is None or events.runs[0].began_s < began_s:
        raise DataError(
            "cannot probe the script: it started no job, need one that trains; write with hpcps.init() as job:"
        )
    profile = make_profile(events)
    path = directory / "profile.json"
    print(profile)
    write_private(path, profile.as_json(), replaces=_HEAD)
    print(f"\nprofile: {path}; pass it as --capacity-prior to balance these workers from the first step")
