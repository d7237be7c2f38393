"""``hpcps probe``: run the warm-up of a script and no more; print and save what the cluster can do with it.

By hand it starts the ranks as ``hpcps launch`` does; under mpirun or srun it is one of them. The script leaves its
loop by ``SystemExit``, so what follows there is not run. No checkpoint is read or written.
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
from hpcps.cli.options import add_flags, read_request
from hpcps.cli.output import write_private
from hpcps.errors import DataError

__all__ = ["main", "make_parser"]

_HEAD = rb'\{\s*"version": \d+,\s*"s_star"'
_USUAL = "--set=capacity.warmup_steps=40"
_ALWAYS = (
    "--set=capacity.probe=on", "--set=capacity.follow=off", "--capacity-prior=", "--heterogeneous=on",
    "--sync-mode=sync", "--checkpoint-dir=", "--survive=off", "--tensorboard=", "--prometheus=",
)  # fmt: skip
"""So the command line of a real run can be probed as it is, and its files stay."""
_CARE = "the script is left after its warm-up; what it saves by itself until then is saved as in any run"


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps probe",
        usage="hpcps probe [flags] script.py [arguments]",
        description="Train some forty batches, in sync mode; print speeds, links and memory, and save them as"
        " profile.json in --out. Alone, on ranks that it starts, or under mpirun or srun.",
        epilog=f"Checkpoints and --log-dir are left alone. {_CARE.capitalize()}.",
        allow_abbrev=False,
    )
    parser.add_argument("-n", "--num-ranks", metavar="N", help="ranks to start; else those of both roles, or Slurm's")
    parser.add_argument("--launcher", choices=("srun", "mpirun"), help="else srun where it can start this MPI's ranks")
    parser.add_argument("--out", metavar="FOLDER", type=Path, default="hpcps-probe", help="else hpcps-probe")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command; returns the job's exit code.

    Raises:
        HpcpsError: the command line is wrong, or the script trains too little to be measured.
    """
    from hpcps.launch.environment import launcher_hint
    from hpcps.launch.slurm import components

    hint = launcher_hint(environ)
    is_rank = hint is not None and hint.size != 1
    with run.told_once(is_rank=is_rank):
        request = read_request(make_parser(), arguments, environ)
        folder = make_parser().parse_args(request.flags).out.absolute()
        given = [flag for flag in request.flags if not flag.startswith("--out=")]
        flags = [_USUAL, *given, *_ALWAYS, f"--log-dir={folder}"]
        config = read_request(make_parser(), flags, environ).resolved.config
        if request.show_config:
            return run.main(flags, environ)
        run.check_program(request.program, "hpcps probe")
    wants_ranks = (
        config.worker_num or config.worker_endpoints or sum(each.num_tasks for each in components(environ)) > 1
    )
    if not is_rank and (request.num_ranks > 1 or (wants_ranks and not request.num_ranks)):
        return start_ranks("probe", request, environ)
    began_s, is_first = time.time(), not (is_rank and hint is not None and hint.rank)
    if is_first:
        print(f"hpcps probe: {_CARE}", file=sys.stderr, flush=True)
    try:
        run.main([*flags, "--", *request.program], environ)
    except SystemExit as end:
        if end.code:
            raise
    if is_first:
        _tell(folder, began_s=began_s)
    return 0


def _tell(folder: Path, *, began_s: float) -> None:
    from hpcps.telemetry.profile import make_profile
    from hpcps.telemetry.reader import read_run

    events = read_run(folder) if any(folder.glob("events-r*.jsonl")) else None
    if events is None or events.runs[0].began_s < began_s:
        raise DataError(
            "cannot probe the script: it began no job, need one that trains; write with hpcps.init() as job:"
        )
    profile, path = make_profile(events), folder / "profile.json"
    print(profile)
    write_private(path, profile.as_json(), replaces=_HEAD)
    print(f"\nprofile: {path}; with that file as --capacity-prior the same ranks begin balanced")
