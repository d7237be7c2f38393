"""``hpcps launch``: find the launcher, build its command line, and start ``hpcps run`` under it.

It works out the flags for root, oversubscription, binding and srun's MPI type by itself, and prints the command and the
reasons on stderr. ``--dry-run`` stops there.
"""

from __future__ import annotations

import argparse
import dataclasses
import os
import shlex
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.cli.child import OUT_OF_MEMORY, run_child, set_mask
from hpcps.cli.help import HELP_FLAGS, TieredParser
from hpcps.cli.options import Request, add_flags, add_launcher_flags, requeue_defaults
from hpcps.cli.run import check_program, print_settings, with_defaults
from hpcps.cli.script_kind import warn_of_torchrun_script
from hpcps.cli.torchrun_flags import add_torchrun_flags, take_torchrun_flags
from hpcps.core.config import REQUEUE
from hpcps.core.paths import absolute_path
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError, HpcpsError

if TYPE_CHECKING:
    from hpcps.cli.attempts import Outcome

__all__ = ["main", "make_parser", "start_ranks"]

_PEER_DIED = 14
"""Exit code of Open MPI's ranks after another rank has died."""

_MAX_LOSSES = 10
"""Requeues after a loss, where no new checkpoint of hpcps shows that the job gets any further."""
_REQUEUE_S = 60.0
"""Time to wait for Slurm to end a requeued job; a job that exits earlier would count as failed."""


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
        from hpcps.cli.attempts import run_attempts
        from hpcps.cli.endpoint_check import check_endpoints
        from hpcps.cli.implied_flags import read_launch_request
        from hpcps.cli.launch_command import job_command
        from hpcps.launch.exit_watch import exit_timeout_s

        exit_timeout_s(environ)  # refuses a wrong value before any effect
        request, notes = read_launch_request(parser, arguments, environ)
        if request.requeue:
            request = _with_requeue_defaults(request, environ)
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
        if not request.resolved.config.ddp and request.num_ranks != 1:  # in a real run, rank 0 warns
            warn_of_torchrun_script(request.program, "hpcps launch")
        hidden = ["env", *(f"--unset={name}" for name in command.hidden)] if command.hidden else []
        variables = [f"{name}={shlex.quote(value)}" for name, value in command.env.items()]
        print(*hidden, *variables, shlex.join(command.argv))
        return 0
    _warn_of_private_shm(request)
    outcome = run_attempts(request, environ)
    code = outcome.code
    is_killed = (code > 128 or code == _PEER_DIED) and code != OUT_OF_MEMORY
    is_lost = (is_killed or outcome.has_lost_host) and not outcome.is_intended
    if request.requeue and (code == REQUEUE or is_lost):
        if obstacle := _why_not_requeue(request, environ, outcome):
            print(f"hpcps launch: {obstacle}; not requeuing it", file=sys.stderr)
        else:
            _requeue(environ, "lost" if is_lost else "saved")
    elif request.requeue and not code:
        from hpcps.checkpoint.location import remove_record

        remove_record(request.resolved.config.checkpoint)
    return code


def _with_requeue_defaults(request: Request, environ: Mapping[str, str]) -> Request:
    """Add the defaults of a Slurm job that requeues itself. The script's own arguments override them.

    Raises:
        ConfigError: this is not a Slurm job.
    """
    from hpcps.cli.attempts import saves_itself
    from hpcps.launch.slurm import job_id

    job = job_id(environ)
    if not job:
        raise ConfigError("cannot requeue the job: this is not a Slurm job; leave out --requeue")
    sources = request.resolved.sources
    wanted = requeue_defaults(job)
    if sources["checkpoint.dir"] != DEFAULT_SOURCE or saves_itself(request):
        del wanted["checkpoint.default_dir"]
    values = {name: value for name, value in wanted.items() if sources[name] == DEFAULT_SOURCE}
    flags = (*(f"--default={name}={value}" for name, value in values.items()), *request.flags)
    return dataclasses.replace(with_defaults(request, values, environ)[0], flags=flags)


def _warn_of_private_shm(request: Request) -> None:
    """Warn if the in-memory checkpoints of a job that requeues itself will not reach its next attempt."""
    from hpcps.launch.slurm import has_private_shm

    if request.requeue and request.resolved.config.checkpoint.replicas and has_private_shm():
        print(
            "hpcps launch: this site gives each job a private /dev/shm, so a requeue loses the in-memory checkpoints of"
            " --replicas and resumes from disk; add --restarts N to recover within the job",
            file=sys.stderr,
        )


def _why_not_requeue(request: Request, environ: Mapping[str, str], outcome: Outcome) -> str:
    """Why another attempt would get no further, or an empty string."""
    from hpcps.checkpoint.location import read_record
    from hpcps.cli.attempts import progress_of, saves_itself
    from hpcps.launch.slurm import is_requeued

    if read_record(request.resolved.config.checkpoint).started_over:
        return "the job names another checkpoint directory in each attempt, and so never resumes"
    if outcome.code == REQUEUE:
        return ""
    if is_requeued(environ) and not (outcome.has_progressed or outcome.has_lost_host):
        return f"the job was lost again without {progress_of(request)}"
    is_unproven = saves_itself(request) or not outcome.has_progressed
    if is_unproven and _count_loss(request, environ) > _MAX_LOSSES:
        return f"the job was lost more than {_MAX_LOSSES} times, and may crash at the same step in each attempt"
    return ""


def _count_loss(request: Request, environ: Mapping[str, str]) -> int:
    """Count a loss of this job in its log directory, and return the losses of all its attempts."""
    from hpcps.launch.slurm import job_id

    path = Path(absolute_path(request.resolved.config.log.dir or "."), f"losses-{job_id(environ)}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write("lost\n")
        return len(path.read_text().split())
    except OSError:  # Slurm's count includes preemptions
        return int(environ.get("SLURM_RESTART_COUNT") or 0)


def _requeue(environ: Mapping[str, str], what: str) -> None:
    """Ask Slurm to requeue this job, and wait for Slurm to end this process."""
    from hpcps.launch.slurm import requeue

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # Slurm may send it before scontrol returns
    received: list[bool] = []  # another thread, such as numpy's, may still receive it
    before = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    try:
        problem = requeue(environ)
        rest = (
            f", but not requeued: {problem}"
            if problem
            else " and requeued; it resumes from its newest checkpoint, if it saves any"
        )
        print(f"hpcps launch: the job was {what}{rest}", file=sys.stderr, flush=True)
    finally:
        signal.signal(signal.SIGTERM, before)
        set_mask(mask)
    if received:
        signal.raise_signal(signal.SIGTERM)
    if not problem:
        time.sleep(_REQUEUE_S)


def start_ranks(name: str, request: Request, environ: Mapping[str, str]) -> int:
    """Run another hpcps command on several ranks, and return its exit code.

    Raises:
        HpcpsError: nothing can be launched.
    """
    from hpcps.cli.endpoint_check import check_endpoints
    from hpcps.cli.launch_command import job_command

    command = job_command(check_endpoints(request, environ), environ, name=name)
    return run_child(command.argv, command.environment(environ), saves=False)[0]
