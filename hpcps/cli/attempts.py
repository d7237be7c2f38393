"""Runs the attempts of ``hpcps launch``: restarts a failed job while it makes progress, on the hosts that respond.

Each restart begins from the first attempt's layout, so a host that has returned gets its ranks back. With
``--requeue``, Slurm starts the next attempt of a job that has saved itself or was lost.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import signal
import socket
import sys
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from hpcps.checkpoint.location import read_record, remove_record
from hpcps.cli.child import FAILED, LOST, OUT_OF_MEMORY, run_child, set_mask
from hpcps.cli.launch_command import (
    ALLOCATIONS,
    expected_layout,
    host_command,
    job_command,
    num_ranks_of,
    relays_signals,
    wants_reports,
)
from hpcps.cli.options import Request, requeue_defaults
from hpcps.cli.run import with_defaults
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.core.config import LAUNCH_VARIABLE, REQUEUE
from hpcps.core.paths import absolute_path
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.core.units import counted
from hpcps.errors import ConfigError
from hpcps.launch.exit_report import EXIT_WATCH_VARIABLE
from hpcps.launch.exit_watch import ExitWatch, exit_timeout_s
from hpcps.launch.host_monitor import HostMonitor
from hpcps.launch.layout import FIRST_LAYOUT_VARIABLE, Layout, replace_lost
from hpcps.launch.signal_relay import ADDRESS_VARIABLE, JobConnection
from hpcps.launch.slurm import has_private_shm, is_requeued, job_id, requeue

__all__ = ["Outcome", "progress_of", "run_attempts", "run_job", "saves_itself", "with_requeue_defaults"]

_MISUSED = 2
"""Exit code of a script with invalid arguments."""
_RETURN_TIMEOUTS = 10
"""A job that has too few hosts, and cannot be requeued, waits this many heartbeat timeouts for one to return."""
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
        has_progressed: some attempt has made progress; see `progress_of`.
        has_lost_host: a host of the last attempt has stopped responding.
    """

    code: int
    is_intended: bool
    has_progressed: bool
    has_lost_host: bool = False

    @property
    def is_lost(self) -> bool:
        """Whether a process was killed or a host has failed, as opposed to an error of the script."""
        is_killed = (self.code > 128 or self.code == _PEER_DIED) and self.code != OUT_OF_MEMORY
        return (is_killed or self.has_lost_host) and not self.is_intended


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
    flags = (*(f"--default={name}={value}" for name, value in values.items()), *request.flags)
    return dataclasses.replace(with_defaults(request, values, environ)[0], flags=flags)


def run_job(request: Request, environ: Mapping[str, str]) -> int:
    """Run the attempts within this launch, ask Slurm for another one if need be, and return the exit code."""
    _warn_of_private_shm(request)
    outcome = run_attempts(request, environ)
    code = outcome.code
    if request.requeue and (code == REQUEUE or outcome.is_lost):
        if obstacle := _why_not_requeue(request, environ, outcome):
            _say(f"{obstacle}; not requeuing it")
        else:
            _requeue(environ, "lost" if outcome.is_lost else "saved")
    elif request.requeue and not code:
        remove_record(request.resolved.config.checkpoint)
    return code


def run_attempts(request: Request, environ: Mapping[str, str]) -> Outcome:
    """Run the job, and restart it after failures."""
    checkpoint = request.resolved.config.checkpoint
    began_s = time.monotonic()
    launch_id = uuid.uuid4().hex
    attempt = request
    has_progressed = False
    num_restarts = 0
    num_losses = 0
    with contextlib.closing(_Hosts(request, environ)) as hosts:
        for count in itertools.count():
            attempt = dataclasses.replace(
                attempt, variables={**attempt.variables, **_counts(request, count, launch_id)}
            )
            outcome = _run_once(attempt, environ, hosts)
            has_progressed |= outcome.has_progressed
            if outcome.is_intended:
                break
            outcome = dataclasses.replace(outcome, has_lost_host=hosts.check())
            left_s = checkpoint.time_limit_s + began_s - time.monotonic()
            num_losses = 1 if outcome.has_progressed else num_losses + 1
            is_tolerated = request.resolved.config.fault_tolerant and outcome.is_lost and num_losses <= _MAX_LOSSES
            num_restarts += not is_tolerated
            if num_restarts > request.restarts:
                break
            if checkpoint.time_limit and left_s <= 0:
                _say("the time limit has passed; not restarting the job")
                break
            if count and _is_stuck(request, outcome):
                has_none = not (checkpoint.is_on or saves_itself(request))
                text = "and has no --checkpoint-dir to show progress" if has_none else f"without {progress_of(request)}"
                _say(f"the script failed again {text}; not restarting it")
                break
            if (placed := hosts.next_attempt()) is None:
                break
            limit = [f"--time-limit={max(left_s, 1):.0f}s"] if checkpoint.time_limit else []
            attempt = dataclasses.replace(placed, flags=(*placed.flags, *limit))
            why = "--fault-tolerant" if is_tolerated else f"{request.restarts - num_restarts + 1} left"
            _say(f"the job failed with exit code {outcome.code}; restarting it ({why})")
    return dataclasses.replace(outcome, has_progressed=has_progressed)


class _Hosts:
    """The hosts of a launch. It monitors them if the job may restart and has several."""

    def __init__(self, request: Request, environ: Mapping[str, str]) -> None:
        self._request = request
        self._monitor: HostMonitor | None = None
        self._alive: list[str] = []
        self._first = Layout(workers=(), servers=())
        self._is_reported = False
        self._moved: Layout | None = None
        """The layout of the current attempt, unless it is the first."""
        self._has_lost = False
        if _may_restart(request) and len(request.hosts) > 1 and request.num_ranks != 1:
            self._first = expected_layout(request, environ)
            node = [environ["SLURMD_NODENAME"]] if request.requeue and "SLURMD_NODENAME" in environ else []
            argv = [sys.executable, "-m", "hpcps.launch.sentinel", *node]
            commands = {host: host_command(request, environ, host, argv) for host in request.hosts}
            self._monitor = HostMonitor(
                commands,
                environ,
                timeout_s=request.resolved.config.comm.heartbeat_timeout_s,
                on_return=lambda host: _say(f"{host} responds again; the next restart may use it"),
            )

    def watcher(self, connection: JobConnection | None) -> Callable[[], Sequence[str]] | None:
        """A function that returns the lost hosts of the running attempt."""
        monitor = self._monitor

        def lost() -> Sequence[str]:
            assert monitor is not None
            self.note_report(connection)
            return monitor.silent((self._moved or self._first).ranks_by_host)

        return None if monitor is None else lost

    def note_report(self, connection: JobConnection | None) -> None:
        """Replace the expected layout and timeout by those that the job has chosen."""
        if self._monitor is None or connection is None or connection.layout is None:
            return
        self._monitor.timeout_s = connection.timeout_s
        if self._is_reported or self._moved:
            return
        layout = connection.layout.renamed({own: host for host, own in self._monitor.hostnames.items()})
        if set(layout.ranks_by_host) <= set(self._request.hosts):
            self._first = layout
            self._is_reported = True

    def check(self) -> bool:
        """After a failure, find out which hosts respond. Returns whether the attempt has lost one."""
        if self._monitor is None:
            return False
        self._alive = self._monitor.alive()
        if not self._monitor.hostnames:
            _say("cannot check the hosts: no extra process could be started on them; assuming that all hosts work")
            self._alive = list(self._request.hosts)
        lost = [host for host in (self._moved or self._first).ranks_by_host if host not in self._alive]
        if lost:
            _say(f"lost {', '.join(lost)}")
        self._has_lost |= bool(lost)
        return bool(lost)

    def next_attempt(self) -> Request | None:
        """The request for the hosts that respond; None if they are too few."""
        request = self._request
        if self._monitor is None or not self._has_lost:
            return request
        gpus = {node.name: node.num_gpus for node in request.nodes}
        num_hosts = len(set(self._first.workers))
        min_hosts = request.min_hosts or int(not saves_itself(request))
        min_hosts = 0 if request.min_hosts >= num_hosts else min_hosts
        wait_s = 0.0 if request.requeue else _RETURN_TIMEOUTS * request.resolved.config.comm.heartbeat_timeout_s
        end_s = time.monotonic() + wait_s
        while (layout := replace_lost(self._first, self._alive, gpus=gpus, min_hosts=min_hosts)) is None:
            if time.monotonic() >= end_s:
                _say(
                    f"cannot restart the job on {', '.join(self._alive) or 'no host'}: it needs workers on"
                    f" {min_hosts or num_hosts} hosts; allow fewer with --nnodes MIN:MAX, or name a spare host"
                )
                return None
            self._alive = self._monitor.alive()
        self._moved = layout
        _say(
            f"continuing with {counted(layout.num_workers, 'worker')} on"
            f" {', '.join(dict.fromkeys(filter(None, layout.workers)))}"
        )
        named = layout.renamed(self._monitor.hostnames)
        flags = (
            *request.flags,
            f"--worker-num={layout.num_workers}",
            f"--server-num={len(layout.servers)}",
            "--worker-endpoints=",
            f"--server-endpoints={','.join(named.servers)}",
        )
        variables = {**request.variables, FIRST_LAYOUT_VARIABLE: named.encode()}
        return dataclasses.replace(
            request, flags=flags, variables=variables, layout=layout, may_overcommit=True, follows_loss=True
        )

    def close(self) -> None:
        if self._monitor is not None:
            self._monitor.close()


def _run_once(request: Request, environ: Mapping[str, str], hosts: _Hosts) -> Outcome:
    config = request.resolved.config
    is_local = set(request.hosts) <= {socket.gethostname()} and not any(name in environ for name in ALLOCATIONS)
    before = _newest(request)
    watch = ExitWatch(
        num_ranks_of(request, environ),
        limit_s=exit_timeout_s(environ),
        is_local=is_local,
        say=_say,
    )
    with contextlib.closing(watch), contextlib.ExitStack() as stack:
        watched = dataclasses.replace(request, variables={**request.variables, EXIT_WATCH_VARIABLE: watch.address})
        command = job_command(watched, environ, explains=False)
        variables = command.environment(environ)
        connection = None
        if wants_reports(request, environ):
            connection = stack.enter_context(contextlib.closing(JobConnection(is_local=is_local)))
            connection.start()
            variables[ADDRESS_VARIABLE] = connection.address
        code, is_intended = run_child(
            command.argv,
            variables,
            saves=config.checkpoint.is_on,
            connection=connection if relays_signals(request) else None,
            lost_hosts=hosts.watcher(connection),
            watch=watch,
        )
    hosts.note_report(connection)
    may_hide_loss = Path(command.argv[0]).name != "srun" and not watch.is_overdue
    if not code and may_hide_loss and connection is not None and _is_cut_short(connection, hosts):
        _say("the launcher has reported success, but the job did not reach its end")
        code = LOST
        is_intended = False
    has_trained = saves_itself(request) and connection is not None and connection.has_trained
    return Outcome(code=code, is_intended=is_intended, has_progressed=has_trained or _newest(request) != before)


def _is_cut_short(connection: JobConnection, hosts: _Hosts) -> bool:
    """Whether a job has lost a host. Open MPI's mpirun exits with 0 when it loses the daemon of another host."""
    if connection.layout is None:
        return hosts.check()
    return connection.is_open and set(connection.layout.ranks_by_host) != {socket.gethostname()}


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


def _newest(request: Request) -> list[Path]:
    """The newest checkpoint, if there is one and it may decide on another attempt."""
    if not (_may_restart(request) or request.requeue):
        return []
    from hpcps.checkpoint.directory import CheckpointDirectory  # imported late, because it loads numpy

    config = request.resolved.config.checkpoint
    directory = absolute_path(config.dir or read_record(config).directory or config.default_dir)
    return CheckpointDirectory(Path(directory)).newest_first()[:1] if directory else []


def _warn_of_private_shm(request: Request) -> None:
    """Warn if the in-memory checkpoints of a job that requeues itself will not reach its next attempt."""
    if request.requeue and request.resolved.config.checkpoint.replicas and has_private_shm():
        _say(
            "this site gives each job a private /dev/shm, so a requeue loses the in-memory checkpoints of --replicas"
            " and resumes from disk; add --restarts N to recover within the job"
        )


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
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # Slurm may send it before scontrol returns
    received: list[bool] = []  # another thread, such as numpy's, may still receive it
    before = signal.signal(signal.SIGTERM, lambda *_: received.append(True))
    try:
        problem = requeue(environ)
        if problem:
            _say(f"the job was {what}, but not requeued: {problem}")
        else:
            _say(f"the job was {what} and requeued; it resumes from its newest checkpoint, if it saves any")
    finally:
        signal.signal(signal.SIGTERM, before)
        set_mask(mask)
    if received:
        signal.raise_signal(signal.SIGTERM)
    if not problem:
        time.sleep(_REQUEUE_S)


def _say(text: str) -> None:
    print(f"hpcps launch: {text}", file=sys.stderr, flush=True)
