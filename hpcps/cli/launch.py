"""``hpcps launch``: find the launcher, build its command line, and start ``hpcps run`` under it.

It works out the flags for root, oversubscription, binding and srun's MPI type by itself, and prints the command and the
reasons on stderr. ``--dry-run`` stops there.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import itertools
import os
import shlex
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.checkpoint.config import REQUEUE
from hpcps.cli.child import FAILED, OUT_OF_MEMORY, run_child, set_mask
from hpcps.cli.implied_flags import ALLOCATIONS, read_launch_request
from hpcps.cli.options import LAUNCHER_HELP, Request, add_flags
from hpcps.cli.run import check_program, print_settings, program_words, with_defaults
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.cli.torchrun_flags import add_torchrun_flags
from hpcps.core.config import RunConfig
from hpcps.core.paths import absolute_path
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError, HpcpsError, LaunchError

if TYPE_CHECKING:
    from hpcps.launch.mpirun import Command

__all__ = ["main", "make_parser", "start_ranks"]

_FORWARD = ("PYTHONPATH", "LD_LIBRARY_PATH", "MPI4PY_LIBMPI")
"""Variables that ranks on other hosts need to find the same Python modules and MPI library."""

_MISUSED = 2
"""Exit code of a script with invalid arguments."""
_PEER_DIED = 14
"""Exit code of Open MPI's ranks after another rank has died."""

_REQUEUE_S = 60.0
"""Time to wait for Slurm to end a requeued job; a job that exits earlier would count as failed."""


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps launch",
        usage="hpcps launch [flags] script.py [arguments]\n       hpcps launch [flags] -m module [arguments]",
        description="Start a training script on several ranks: with srun in a Slurm allocation, else with mpirun."
        " Without a count of workers or ranks, it starts one worker per GPU. The script may be a console script.",
        epilog="Flags accept _ in place of -. Arguments after the script are passed to the script.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "-n", "--num-ranks", metavar="N", help="total ranks; default: servers plus workers, or the Slurm job's tasks"
    )
    parser.add_argument("--restarts", metavar="N", help="restart a failed job up to N times; see --checkpoint-dir")
    parser.add_argument("--launcher", choices=("srun", "mpirun"), help=LAUNCHER_HELP)
    parser.add_argument("--requeue", action="store_true", help="requeue the Slurm job after it checkpoints and stops")
    parser.add_argument("--dry-run", action="store_true", help="print the command without running it")
    add_flags(parser)
    add_torchrun_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command with the words after ``launch``.

    Returns: the launcher's exit code; 2 for an invalid command line; 1 if nothing can be launched.
    """
    try:
        request, notes = read_launch_request(make_parser(), arguments, environ)
        if request.requeue:
            request = _with_requeue_defaults(request, environ)
        if request.show_config:
            print_settings(request)
            return 0
        check_program(request.program, "hpcps launch")
        for note in notes:
            print(f"hpcps launch: {note}", file=sys.stderr)
        command = _command(request, environ)
    except HpcpsError as error:
        print(f"hpcps launch: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    if request.dry_run:
        print(shlex.join([*(f"{name}={value}" for name, value in command.env.items()), *command.argv]))
        return 0
    _warn_of_private_shm(request)
    before = _newest(request) if request.requeue else []
    code, is_intended = _run_with_restarts(request, command, environ)
    is_lost = (code > 128 or code == _PEER_DIED) and code != OUT_OF_MEMORY and not is_intended
    if request.requeue and (code == REQUEUE or is_lost):
        if obstacle := _why_not_requeue(request, environ, before=before if is_lost else None):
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
    from hpcps.launch.slurm import job_id

    job = job_id(environ)
    if not job:
        raise ConfigError("cannot requeue the job: this is not a Slurm job; leave out --requeue")
    sources = request.resolved.sources
    wanted = {"heterogeneous": "on", "log.dir": f"hpcps-run-{job}"}
    saves_itself = request.resolved.config.ddp or kind_of(request.program) is Kind.ADAPTED
    if sources["checkpoint.dir"] == DEFAULT_SOURCE and not saves_itself:
        wanted["checkpoint.default_dir"] = f"hpcps-checkpoints-{job}"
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


def _why_not_requeue(request: Request, environ: Mapping[str, str], *, before: list[Path] | None) -> str:
    """Why another attempt would get no further, or an empty string.

    Args:
        request: the job.
        environ: the environment.
        before: for a job that was lost, the newest checkpoint when this attempt began.
    """
    from hpcps.checkpoint.location import read_record
    from hpcps.launch.slurm import is_requeued

    if read_record(request.resolved.config.checkpoint).started_over:
        return "the job names another checkpoint directory in each attempt, and so never resumes"
    if is_requeued(environ) and _newest(request) == before:
        return "the job was lost again without a new checkpoint"
    return ""


def _newest(request: Request) -> list[Path]:
    """The newest checkpoint, if there is one."""
    from hpcps.checkpoint.directory import CheckpointDirectory  # imported late, because it loads numpy
    from hpcps.checkpoint.location import read_record

    config = request.resolved.config.checkpoint
    directory = absolute_path(config.dir or read_record(config).directory or config.default_dir)
    return CheckpointDirectory(Path(directory)).newest_first()[:1] if directory else []


def _requeue(environ: Mapping[str, str], what: str) -> None:
    """Ask Slurm to requeue this job, and wait for Slurm to end this process."""
    from hpcps.launch.slurm import requeue

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # Slurm may send it before scontrol returns
    received: list[bool] = []  # another thread, such as numpy's, may still receive it
    before = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    try:
        problem = requeue(environ)
        rest = f", but not requeued: {problem}" if problem else " and requeued; it resumes from the newest checkpoint"
        print(f"hpcps launch: the job was {what}{rest}", file=sys.stderr, flush=True)
    finally:
        signal.signal(signal.SIGTERM, before)
        set_mask(mask)
    if received:
        signal.raise_signal(signal.SIGTERM)
    if not problem:
        time.sleep(_REQUEUE_S)


def _run_with_restarts(request: Request, command: Command, environ: Mapping[str, str]) -> tuple[int, bool]:
    """Run the job and restart it after failures. Returns the last exit code, and whether that exit was intended."""
    checkpoint = request.resolved.config.checkpoint
    began_s = time.monotonic()
    newest: list[Path] | None = None
    for left in range(request.restarts, -1, -1):
        counts = _restart_variables(request, request.restarts - left)
        code, is_intended = _run_once(request, dataclasses.replace(command, env={**command.env, **counts}), environ)
        if is_intended or not left:
            break
        before, newest = newest, _newest(request)
        left_s = checkpoint.time_limit_s + began_s - time.monotonic()
        if checkpoint.time_limit and left_s <= 0:
            print("hpcps launch: the time limit has passed; not restarting the job", file=sys.stderr)
            break
        if code in (FAILED, _MISUSED) and newest == before and not request.restarts_always:
            text = "without a new checkpoint" if checkpoint.is_on else "and has no --checkpoint-dir to show progress"
            print(f"hpcps launch: the script failed again {text}; not restarting it", file=sys.stderr)
            break
        if checkpoint.time_limit:
            flags = (*request.flags, f"--time-limit={max(left_s, 1):.0f}s")
            command = _command(dataclasses.replace(request, flags=flags), environ, explains=False)
        print(f"hpcps launch: the job failed with exit code {code}; restarting it ({left} left)", file=sys.stderr)
    return code, is_intended


def _restart_variables(request: Request, num_restarts: int) -> dict[str, str]:
    """The variables by which torchrun tells a script about restarts."""
    counts = {"TORCHELASTIC_RESTART_COUNT": str(num_restarts), "TORCHELASTIC_MAX_RESTARTS": str(request.restarts)}
    return counts if request.restarts else {}


def _run_once(request: Request, command: Command, environ: Mapping[str, str]) -> tuple[int, bool]:
    """Run the job. Returns its exit code, and whether that exit was intended."""
    from hpcps.launch.signal_relay import ADDRESS_VARIABLE, SignalSender

    config = request.resolved.config
    environ = {**environ, **command.env}
    if not _relays_signals(request):
        return run_child(command.argv, environ, saves=config.checkpoint.is_on)
    is_local = not (config.server_endpoints or any(name in environ for name in ALLOCATIONS))
    with contextlib.closing(SignalSender(is_local=is_local)) as sender:
        return run_child(command.argv, {**environ, ADDRESS_VARIABLE: sender.address}, sender=sender)


def _relays_signals(request: Request) -> bool:
    """Whether terminating signals go to the scripts, and not to the launcher."""
    config = request.resolved.config
    return not (config.checkpoint.is_on or config.survive or request.num_ranks == 1 or request.dry_run)


def start_ranks(name: str, request: Request, environ: Mapping[str, str]) -> int:
    """Run another hpcps command on several ranks, and return its exit code.

    Raises:
        HpcpsError: nothing can be launched.
    """
    command = _command(request, environ, name=name)
    return run_child(command.argv, {**environ, **command.env}, saves=False)[0]


def _command(request: Request, environ: Mapping[str, str], *, name: str = "run", explains: bool = True) -> Command:
    """The command line that runs an hpcps command on each rank; prints the reasons for its flags if it ``explains``."""
    from hpcps.launch.arguments import protect
    from hpcps.launch.environment import installed_wheels_conflict, launcher_hint, usable_cores
    from hpcps.launch.mpirun import build_command, find_launcher, hosts_from_endpoints
    from hpcps.launch.signal_relay import ADDRESS_VARIABLE
    from hpcps.launch.slurm import components
    from hpcps.telemetry.console import RELAY_VARIABLE, is_terminal

    relayed = {RELAY_VARIABLE: "1"} if is_terminal() and not request.dry_run else {}
    variables = {**relayed, **request.variables}
    hint = launcher_hint(environ)
    if hint is not None and hint.size != 1:
        raise LaunchError(
            f"cannot launch inside a rank: {hint.launcher} started this process"
            f" ({hint.variable}={environ[hint.variable]}), need a process outside a launcher; use hpcps run here,"
            " or leave out the launcher: one hpcps launch starts the ranks of all hosts",
            op="launch",
        )
    conflict = installed_wheels_conflict()
    if conflict is not None:
        raise conflict
    parts = components(environ)
    num_ranks = _num_ranks(request, num_tasks=sum(part.num_tasks for part in parts))
    hosts = hosts_from_endpoints(_endpoints(request.resolved.config, num_ranks))
    launcher = find_launcher(environ, kind=request.launcher)
    words, reasons = protect([*request.flags, *program_words(request.program)], launcher_kind=launcher.kind)
    address = [ADDRESS_VARIABLE] if name == "run" and _relays_signals(request) else []
    command = build_command(
        launcher,
        num_ranks=num_ranks,
        argv=[sys.executable, "-m", "hpcps", name, *words],
        as_root=os.geteuid() == 0,
        num_cores=usable_cores(),
        hosts=hosts,
        forward=[
            *(name for name in _FORWARD if name in environ),
            *variables,
            *_restart_variables(request, 0),
            *address,
        ],
        parts=parts,
        saves=request.resolved.config.checkpoint.is_on,
        fault_tolerant=request.resolved.config.survive,
        may_overcommit=request.may_overcommit,
    )
    for reason in (*command.reasons, *reasons) if explains else ():
        print(f"hpcps launch: {reason}", file=sys.stderr)
    return dataclasses.replace(command, env={**command.env, **variables})


def _num_ranks(request: Request, *, num_tasks: int = 0) -> int:
    """The number of ranks: from ``-n``, else from the worker and server counts, else from Slurm's tasks.

    Raises:
        ConfigError: none of them is given, or they disagree.
    """
    config = request.resolved.config
    num_workers = config.worker_num or len(config.worker_endpoints)
    total = num_workers + config.server_num
    if not request.num_ranks:
        if num_workers:
            return total
        if num_tasks == 1 or num_tasks > config.server_num:
            return num_tasks
        raise ConfigError(
            "cannot launch: the number of ranks is not known; pass --worker-num, or -n for all ranks"
            if not num_tasks
            else f"cannot launch: the Slurm job has {num_tasks} tasks for {config.server_num} servers, need at least"
            " one more for a worker; raise Slurm's --ntasks, or pass -n"
        )
    if request.num_ranks == 1:
        return 1
    if num_workers and request.num_ranks != total:
        raise ConfigError(
            f"cannot launch {request.num_ranks} ranks: worker_num {num_workers} and server_num {config.server_num}"
            f" make {total}; leave out -n, or correct one of them"
        )
    if request.num_ranks <= config.server_num:
        raise ConfigError(
            f"cannot launch {request.num_ranks} ranks: server_num is {config.server_num}, need at least one rank more"
            " for a worker; raise -n or lower --server-num"
        )
    return request.num_ranks


def _endpoints(config: RunConfig, num_ranks: int) -> tuple[str, ...]:
    """One endpoint per rank, servers first; a role with fewer endpoints than ranks cycles through them.

    Raises:
        ConfigError: only one role has endpoints, or a role has more endpoints than ranks.
    """
    servers, workers = config.server_endpoints, config.worker_endpoints
    if not servers and not workers:
        return ()
    num_servers = min(config.server_num, num_ranks)
    num_workers = num_ranks - num_servers
    for role, given, count in (("server", servers, num_servers), ("worker", workers, num_workers)):
        if not 1 <= len(given) <= count:
            raise ConfigError(
                f"cannot place {count} {role}s: got {len(given)} {role}_endpoints, need 1 to {count} where the other"
                f" role has endpoints; correct --{role}-endpoints or --{role}-num"
            )
    return (
        *itertools.islice(itertools.cycle(servers), num_servers),
        *itertools.islice(itertools.cycle(workers), num_workers),
    )
