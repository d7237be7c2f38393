"""Runs the attempts of ``hpcps launch``: restarts a failed job while it makes progress, on the hosts that respond.

Each restart begins from the first attempt's layout, so a host that has returned gets its ranks back. With
``--requeue``, Slurm starts the next attempt of a job that has saved itself or was lost.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import signal
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from hpcps.checkpoint.location import read_record, remove_record
from hpcps.cli.child import OUT_OF_MEMORY, run_child, say
from hpcps.cli.hosts import Hosts
from hpcps.cli.launch_command import ALLOCATIONS, job_command, num_ranks_of
from hpcps.cli.options import Request, requeue_defaults
from hpcps.cli.run import with_defaults
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.core.config import LAUNCH_VARIABLE, REQUEUE
from hpcps.core.paths import absolute_path
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError
from hpcps.launch.descriptors import BASE, raise_limit
from hpcps.launch.host_identity import is_own
from hpcps.launch.slurm import is_requeued, job_id, requeue
from hpcps.runtime.supervisor import EXIT_TIMEOUT_S, TIMEOUT_VARIABLE, Supervisor, SupervisorThread
from hpcps.runtime.supervisor_protocol import ADDRESS_VARIABLE, FAILED, LOST

__all__ = ["exit_timeout_s", "run_job", "with_requeue_defaults"]

_USUAL_FILES = 1024
_MISUSED = 2
"""Exit code of a script with invalid arguments."""
_PEER_DIED = 14
"""Exit code of Open MPI's ranks after another rank has died."""
_MAX_LOSSES = 10
"""Requeues or fault-tolerant restarts, while no new checkpoint of hpcps shows that the job gets any further."""
_REQUEUE_S = 60.0
"""Time to wait for Slurm to end a requeued job; a job that exits earlier would count as failed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How the attempts have ended.

    Args:
        code: the last exit code.
        is_intended: that exit was a success, or was asked for.
        is_lost: a process has died or a host has failed, as opposed to an error of the script.
        has_progressed: some attempt has made progress; see `progress_of`.
        has_lost_host: a host of the last attempt has stopped responding.
        reported_dir: the checkpoint directory that the ranks have named last; the script may have chosen it.
    """

    code: int
    is_intended: bool
    is_lost: bool
    has_progressed: bool
    has_lost_host: bool
    reported_dir: str


def saves_itself(request: Request) -> bool:
    """Whether the script was written for torchrun, and so has checkpoints of its own."""
    return request.resolved.config.ddp or kind_of(request.program) is Kind.ADAPTED


def progress_of(request: Request) -> str:
    """What counts as progress, for messages."""
    return "a training step" if saves_itself(request) else "a new checkpoint"


def with_requeue_defaults(request: Request, environ: Mapping[str, str]) -> Request:
    """Add the defaults of a Slurm job that requeues itself. The script's own arguments override them.

    Raises:
        ConfigError: this is not a Slurm job.
    """
    job = job_id(environ)
    if not job:
        raise ConfigError("cannot requeue the job: this is not a Slurm job; leave out --requeue")
    sources = request.resolved.sources
    wanted = requeue_defaults(job)
    if request.resolved.config.checkpoint.dir or saves_itself(request):
        del wanted["checkpoint.default_dir"]
    values = {name: value for name, value in wanted.items() if sources[name] == DEFAULT_SOURCE}
    return with_defaults(request, values, environ)


def run_job(request: Request, environ: Mapping[str, str]) -> int:
    """Run the attempts within this launch, ask Slurm for another one if need be, and return the exit code."""
    outcome = run_attempts(request, environ)
    code = outcome.code
    if request.requeue and (code == REQUEUE or outcome.is_lost):
        if obstacle := _why_not_requeue(request, environ, outcome):
            say(f"{obstacle}; not requeuing it")
        else:
            _requeue(environ, "lost" if outcome.is_lost else "saved")
    elif request.requeue and not code:
        remove_record(request.resolved.config.checkpoint)
    return code


def run_attempts(request: Request, environ: Mapping[str, str]) -> Outcome:
    """Run the job, and restart it after failures."""
    config = request.resolved.config
    checkpoint = config.checkpoint
    began_s = time.monotonic()
    launch_id = uuid.uuid4().hex
    has_hosts = _may_restart(request) and len(request.hosts) > 1 and request.num_ranks != 1
    hosts = Hosts(request, environ) if has_hosts else None
    attempt = request
    has_progressed = False
    num_restarts = 0
    num_losses = 0
    reported_dir = ""
    for count in itertools.count():
        outcome = _run_once(
            attempt, environ, hosts, counts=_counts(request, count, launch_id), reported_dir=reported_dir
        )
        reported_dir = outcome.reported_dir
        has_progressed |= outcome.has_progressed
        num_losses = 1 if outcome.has_progressed else num_losses + 1
        is_tolerated = config.fault_tolerant and outcome.is_lost and num_losses <= _MAX_LOSSES
        num_restarts += not is_tolerated
        if outcome.is_intended or num_restarts > request.restarts:
            break
        left_s = checkpoint.time_limit_s + began_s - time.monotonic()
        if checkpoint.time_limit and left_s <= 0:
            say("the time limit has passed; not restarting the job")
            break
        if count and _is_stuck(request, outcome):
            has_none = not (checkpoint.is_on or reported_dir or saves_itself(request))
            text = "and has no --checkpoint-dir to show progress" if has_none else f"without {progress_of(request)}"
            say(f"the script failed again {text}; not restarting it")
            break
        placed = request if hosts is None else hosts.next_attempt(may_shrink=not saves_itself(request))
        if placed is None:
            break
        limit = [f"--time-limit={max(left_s, 1):.0f}s"] if checkpoint.time_limit else []
        attempt = dataclasses.replace(placed, flags=(*placed.flags, *limit))
        why = "--fault-tolerant" if is_tolerated else f"{request.restarts - num_restarts + 1} left"
        say(f"the job failed with exit code {outcome.code}; restarting it ({why})")
    return dataclasses.replace(outcome, has_progressed=has_progressed)


def exit_timeout_s(environ: Mapping[str, str]) -> float:
    """Return the time that a job may take to end after its scripts.

    Raises:
        ConfigError: the user has set something other than a positive number.
    """
    text = environ.get(TIMEOUT_VARIABLE, "")
    try:
        seconds = float(text or EXIT_TIMEOUT_S)
    except ValueError:
        seconds = math.nan
    if not seconds > 0:
        raise ConfigError(f"cannot accept {TIMEOUT_VARIABLE}={text!r}: need seconds above 0; write inf for no limit")
    return seconds


def _run_once(
    request: Request, environ: Mapping[str, str], hosts: Hosts | None, *, counts: Mapping[str, str], reported_dir: str
) -> Outcome:
    config = request.resolved.config
    before = _newest(request, reported_dir)
    num_ranks = num_ranks_of(request, environ)
    if num_ranks + BASE > _USUAL_FILES:
        raise_limit(num_ranks + BASE)
    supervisor = Supervisor(
        num_ranks, say=say, heartbeat_timeout_s=config.comm.heartbeat_timeout_s, exit_limit_s=exit_timeout_s(environ)
    )
    with contextlib.closing(SupervisorThread(supervisor, is_local=_is_local(request, environ))) as thread:
        variables = {**request.variables, **counts, ADDRESS_VARIABLE: thread.address}
        command = job_command(dataclasses.replace(request, variables=variables), environ)
        with contextlib.nullcontext() if hosts is None else hosts.watching(thread):
            environment = command.environment(environ)
            code, is_intended = run_child(command.argv, environment, saves=config.checkpoint.is_on, thread=thread)
    # Open MPI's mpirun exits with 0 when it loses a host, which may be before any rank has reported.
    may_have_lost = not is_intended or not (code or supervisor.jobs)
    has_lost_host = hosts.check(supervisor) if hosts is not None and may_have_lost else False
    reported_dir = supervisor.checkpoint_dir or reported_dir
    # A code that a rank has reported is its script's, such as that of sys.exit(-1), unless it stands for a signal.
    is_own_code = code == supervisor.code and code - 128 not in signal.valid_signals()
    has_died = supervisor.code == LOST or ((code > 128 or code == _PEER_DIED) and not is_own_code)
    return Outcome(
        code=code or (LOST if has_lost_host else 0),
        is_intended=is_intended and not has_lost_host,
        is_lost=has_lost_host or (has_died and not is_intended and code != OUT_OF_MEMORY),
        has_progressed=(saves_itself(request) and supervisor.has_trained) or _newest(request, reported_dir) != before,
        reported_dir=reported_dir,
        has_lost_host=has_lost_host,
    )


def _is_local(request: Request, environ: Mapping[str, str]) -> bool:
    """Whether all ranks run on this host."""
    if not request.hosts:
        return not any(name in environ for name in ALLOCATIONS)
    return all(host == environ.get("SLURMD_NODENAME") or is_own(host) for host in request.hosts)


def _may_restart(request: Request) -> bool:
    return bool(request.restarts) or request.resolved.config.fault_tolerant


def _is_stuck(request: Request, outcome: Outcome) -> bool:
    """Whether the script has failed by itself, and another attempt would fail alike."""
    has_excuse = outcome.has_progressed or outcome.has_lost_host or request.restarts_always
    return outcome.code in (FAILED, _MISUSED) and not has_excuse


def _counts(request: Request, num_restarts: int, launch_id: str) -> dict[str, str]:
    """The variables by which torchrun tells a script about restarts, and the name that all attempts share."""
    counts = {"TORCHELASTIC_RESTART_COUNT": str(num_restarts), "TORCHELASTIC_MAX_RESTARTS": str(request.restarts)}
    return {**counts, LAUNCH_VARIABLE: launch_id} if _may_restart(request) else {}


def _newest(request: Request, reported_dir: str) -> list[Path]:
    """The newest checkpoint, if there is one and it may decide on another attempt."""
    if not (_may_restart(request) or request.requeue):
        return []
    from hpcps.checkpoint.directory import CheckpointDirectory  # imported late, because it loads numpy

    config = request.resolved.config.checkpoint
    directory = absolute_path(config.dir or read_record(config).directory or config.default_dir or reported_dir)
    return CheckpointDirectory(Path(directory)).newest_first()[:1] if directory else []


def _why_not_requeue(request: Request, environ: Mapping[str, str], outcome: Outcome) -> str:
    """Why another attempt would get no further, or an empty string."""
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
    received: list[bool] = []  # Slurm may send SIGTERM before scontrol returns
    before = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    try:
        problem = requeue(environ)
        if problem:
            say(f"the job was {what}, but not requeued: {problem}")
        else:
            say(f"the job was {what} and requeued; it resumes from its newest checkpoint, if it saves any")
    finally:
        signal.signal(signal.SIGTERM, before)
    if received:
        signal.raise_signal(signal.SIGTERM)
    if not problem:
        time.sleep(_REQUEUE_S)
