"""``hpcps launch``: find the launcher, build its command line, and start ``hpcps run`` under it.

It works out the flags for root, oversubscription, binding and srun's MPI type by itself. ``--dry-run`` prints the
command and the reasons.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Mapping, Sequence

from hpcps.cli.options import HELP_FLAGS, Request, TieredParser, add_flags, add_launcher_flags, requeue_defaults
from hpcps.cli.run import check_program, print_settings
from hpcps.cli.script_kind import warn_of_torchrun_script
from hpcps.cli.torchrun_flags import add_torchrun_flags, take_torchrun_flags
from hpcps.errors import ConfigError, HpcpsError

__all__ = ["main", "make_parser", "start_ranks"]


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    defaults = requeue_defaults()
    parser = TieredParser(
        prog="hpcps launch",
        usage="hpcps launch [flags] script.py [arguments]\n       hpcps launch [flags] -m module [arguments]",
        description="Start a training script on several ranks: with srun in a Slurm allocation, else with mpirun. By"
        " default, each GPU gets one worker. The script may also be a command that pip has installed.",
        epilog="Flags accept _ in place of -. Arguments after the script are passed to the script.",
    )
    add_launcher_flags(parser)
    parser.add_argument(
        "--restarts",
        metavar="N",
        help="restart a failed job up to N times, without lost hosts; a DDP script must load its own checkpoint",
    )
    parser.add_argument(
        "--requeue",
        action="store_true",
        help="requeue the Slurm job after it checkpoints and stops; sets the defaults --heterogeneous"
        f" {defaults['heterogeneous']}, --log-dir {defaults['log.dir']} and, for a native script, --checkpoint-dir"
        f" {defaults['checkpoint.default_dir']}",
    )
    parser.add_argument("--dry-run", action="store_true", help="print the command without running it")
    add_flags(parser)
    add_torchrun_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``launch``.

    Returns: the launcher's exit code; 2 for an invalid command line; 1 if nothing can be launched.
    """
    parser = make_parser()
    try:
        if asks := [flag for flag in take_torchrun_flags(parser, arguments)[1] if flag in HELP_FLAGS]:
            parser.parse_args(asks)  # before the imports
        from hpcps.cli.attempts import exit_timeout_s, run_job, with_requeue_defaults
        from hpcps.cli.implied_flags import read_launch_request
        from hpcps.cli.launch_command import check_endpoints, job_command

        exit_timeout_s(environ)  # refuses a wrong value before any effect
        request, notes = read_launch_request(parser, arguments, environ)
        if request.requeue:
            request = with_requeue_defaults(request, environ)
        if request.show_config:
            print_settings(request)
            return 0
        check_program(request.program, "hpcps launch")
        for note in notes:
            print(f"hpcps launch: {note}", file=sys.stderr)
        request = check_endpoints(request, environ)
        command = job_command(request, environ)
    except HpcpsError as error:
        print(f"hpcps launch: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    if request.dry_run:
        sys.stderr.writelines(f"hpcps launch: {reason}\n" for reason in command.reasons)
        if not request.resolved.config.ddp and request.num_ranks != 1:  # in a real run, rank 0 warns
            warn_of_torchrun_script(request.program, "hpcps launch")
        hidden = ["env", *(f"--unset={name}" for name in command.hidden)] if command.hidden else []
        variables = [f"{name}={shlex.quote(value)}" for name, value in command.env.items()]
        print(*hidden, *variables, shlex.join(command.argv))
        return 0
    return run_job(request, environ)


def start_ranks(name: str, request: Request, environ: Mapping[str, str]) -> int:
    """Run another hpcps command on several ranks, and return its exit code.

    Raises:
        HpcpsError: nothing can be launched.
    """
    from hpcps.cli.child import run_child
    from hpcps.cli.launch_command import check_endpoints, job_command

    command = job_command(check_endpoints(request, environ), environ, name=name)
    return run_child(command.argv, command.environment(environ))[0]
