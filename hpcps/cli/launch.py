"""``hpcps launch``: find the launcher, write its command line, and start ``hpcps run`` under it.

It asks for no flag that it can find out: root, more ranks than cores, binding, srun's kind of MPI. It says on
stderr what it starts and why; ``--dry-run`` stops there.
"""

from __future__ import annotations

import argparse
import ctypes
import itertools
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from types import FrameType

from hpcps.checkpoint.config import REQUEUE
from hpcps.cli.options import Request, add_flags, read_request
from hpcps.cli.run import check_program, print_settings
from hpcps.core.config import RunConfig
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError, HpcpsError, LaunchError

__all__ = ["main", "make_parser", "start_ranks"]

_FORWARD = ("PYTHONPATH", "LD_LIBRARY_PATH", "MPI4PY_LIBMPI")
"""What ranks on other hosts need to find the same Python modules and the same MPI."""

_FAILED, _MISUSED = 1, 2
"""Exit codes of a launcher, whatever ended it, and of a script that does not know its own flags."""
_LEFT_ALONE = 14
"""Exit code of Open MPI's ranks when another one is gone."""

_REQUEUE_S = 60.0
"""Time in which Slurm ends a job that it is to start again; one that ends by itself before would count as failed."""

_ENDS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)

_LIBC = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1

_KILLED = {
    128 + signal.SIGKILL: "mostly its host had too little memory, see dmesg there",
    128 + signal.SIGBUS: "mostly /dev/shm or a file system was full",
    128 + signal.SIGSEGV: "a library failed, see its stack by PYTHONFAULTHANDLER=1",
}
"""By exit code: why it may be."""
_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = argparse.ArgumentParser(
        prog="hpcps launch",
        usage="hpcps launch [flags] script.py [arguments]\n       hpcps launch [flags] -m module [arguments]",
        description="Start a training script on several ranks: by srun in a Slurm allocation, else by mpirun.",
        epilog="Flags may be written with _ for -. What follows the script belongs to the script.",
        allow_abbrev=False,
    )
    parser.add_argument(
        "-n",
        "--num-ranks",
        metavar="N",
        help="ranks in all; else those of both roles, or the Slurm job's tasks",
    )
    parser.add_argument("--restarts", metavar="N", help="start a job that failed again, up to N times; see checkpoints")
    parser.add_argument("--launcher", choices=("srun", "mpirun"), help="else srun where it can start this MPI's ranks")
    parser.add_argument(
        "--requeue",
        action="store_true",
        help="put a job that saved itself back into Slurm's queue",
    )
    parser.add_argument("--dry-run", action="store_true", help="print the command, start nothing")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command.

    Args:
        arguments: the words after ``launch``.
        environ: the environment.

    Returns: the exit code of the launcher; 2 for a wrong command line, 1 where nothing can be launched.
    """
    try:
        request = read_request(make_parser(), arguments, environ)
        if request.requeue:
            request = read_request(make_parser(), [*_usual(request, environ), *arguments], environ)
        if request.show_config:
            print_settings(request)
            return 0
        check_program(request.program, "hpcps launch")
        words, added = _command(request, environ)
    except HpcpsError as error:
        print(f"hpcps launch: {error}", file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    if request.dry_run:
        print(shlex.join([*(f"{name}={value}" for name, value in added.items()), *words]))
        return 0
    before = _newest(request) if request.requeue else []
    code, is_wanted = _keep_running(request, words, {**environ, **added})
    is_lost = (code > 128 or code == _LEFT_ALONE) and not is_wanted
    if request.requeue and (code == REQUEUE or is_lost):
        from hpcps.launch.slurm import is_requeued

        if is_lost and is_requeued(environ) and _newest(request) == before:
            print("hpcps launch: lost again before it saved anything, so it does not come back", file=sys.stderr)
        else:
            _put_back(environ, "lost" if is_lost else "saved")
    return code


def _usual(request: Request, environ: Mapping[str, str]) -> list[str]:
    """Flags of a Slurm job that is to come back, for what nobody has set.

    Raises:
        ConfigError: there is none.
    """
    from hpcps.launch.slurm import job_of

    job = job_of(environ)
    if not job:
        raise ConfigError("cannot put the job back into a queue: this is no Slurm job; leave out --requeue")
    wanted = {
        "heterogeneous": "--heterogeneous=on",
        "log.dir": f"--log-dir=hpcps-run-{job}",
        "checkpoint.dir": f"--checkpoint-dir=hpcps-checkpoints-{job}",
    }
    return [flag for name, flag in wanted.items() if request.resolved.sources[name] == DEFAULT_SOURCE]


def _newest(request: Request) -> list[Path]:
    """The newest checkpoint, if there is one."""
    from hpcps.checkpoint.directory import Checkpoints  # a job that ends well needs no numpy here

    folder = request.resolved.config.checkpoint.dir
    return Checkpoints(Path(folder)).newest_first()[:1] if folder else []


def _put_back(environ: Mapping[str, str], what: str) -> None:
    """Let Slurm start this job again; it ends the process then."""
    from hpcps.launch.slurm import put_back

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # Slurm's may come before scontrol has answered
    came: list[bool] = []  # by way of another thread, such as numpy's
    before = signal.signal(signal.SIGTERM, lambda *_: came.append(True))
    try:
        problem = put_back(environ)
        goes_on = " and back in Slurm's queue; the next start goes on from the newest checkpoint"
        rest = f", and not put back into Slurm's queue: {problem}" if problem else goes_on
        print(f"hpcps launch: the job is {what}{rest}", file=sys.stderr, flush=True)
    finally:
        signal.signal(signal.SIGTERM, before)
        _set_mask(mask)
    if came:
        signal.raise_signal(signal.SIGTERM)
    if not problem:
        time.sleep(_REQUEUE_S)


def _keep_running(request: Request, words: Sequence[str], environ: Mapping[str, str]) -> tuple[int, bool]:
    """Start the job, and again where it was lost; returns the last exit code, and whether that end was wanted."""
    checkpoint = request.resolved.config.checkpoint
    began_s = time.monotonic()
    newest: list[Path] | None = None
    first = words
    for left in range(request.restarts, -1, -1):
        code, is_wanted = _start(words, environ, saves=bool(checkpoint.dir))
        if is_wanted or not left:
            break
        before, newest = newest, _newest(request)
        left_s = checkpoint.time_limit_s + began_s - time.monotonic()
        if checkpoint.time_limit and left_s <= 0:
            print("hpcps launch: the time limit is over, so the job does not start again", file=sys.stderr)
            break
        if code in (_FAILED, _MISUSED) and newest == before:
            text = "before it saved anything" if checkpoint.dir else "and no --checkpoint-dir tells whether it got on"
            print(f"hpcps launch: the script failed again {text}, so it does not start again", file=sys.stderr)
            break
        if checkpoint.time_limit:
            at = len(first) - len(request.program)
            words = [*first[:at], f"--time-limit={left_s:.0f}s", *first[at:]]
        print(f"hpcps launch: the job failed with exit code {code}; it starts again ({left} left)", file=sys.stderr)
    return code, is_wanted


def start_ranks(name: str, request: Request, environ: Mapping[str, str]) -> int:
    """Start another command of ours on several ranks as a script would be; returns its exit code.

    Raises:
        HpcpsError: nothing can be launched.
    """
    words, added = _command(request, environ, name=name)
    return _start(words, {**environ, **added}, saves=False)[0]


def _command(
    request: Request, environ: Mapping[str, str], *, name: str = "run"
) -> tuple[tuple[str, ...], Mapping[str, str]]:
    """The words to start a command of ours on each rank, and the variables to add; reports the reasons on stderr."""
    from hpcps.launch.environment import installed_wheels_conflict, launcher_hint, usable_cores
    from hpcps.launch.mpirun import build_command, find_launcher, hosts_from_endpoints
    from hpcps.launch.slurm import components

    hint = launcher_hint(environ)
    if hint is not None and hint.size != 1:
        raise LaunchError(
            f"cannot launch inside a rank: {hint.launcher} started this process"
            f" ({hint.variable}={environ[hint.variable]}), need a process started by hand; use hpcps run here",
            op="launch",
        )
    conflict = installed_wheels_conflict()
    if conflict is not None:
        raise conflict
    parts = components(environ)
    num_ranks = _num_ranks(request, num_tasks=sum(part.num_tasks for part in parts))
    hosts = hosts_from_endpoints(_endpoints(request.resolved.config, num_ranks))
    command = build_command(
        find_launcher(environ, kind=request.launcher),
        num_ranks=num_ranks,
        argv=[sys.executable, "-m", "hpcps", name, *request.flags, *request.program],
        as_root=os.geteuid() == 0,
        num_cores=usable_cores(),
        hosts=hosts,
        forward=[name for name in _FORWARD if name in environ],
        parts=parts,
        saves=bool(request.resolved.config.checkpoint.dir),
        survives=request.resolved.config.survive,
    )
    for reason in command.reasons:
        print(f"hpcps launch: {reason}", file=sys.stderr)
    return command.argv, command.env


def _num_ranks(request: Request, *, num_tasks: int = 0) -> int:
    """Ranks from ``-n``, from the counts of workers and servers, or those that Slurm has places for.

    Raises:
        ConfigError: neither is given, or they disagree.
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
            " one more that trains; ask Slurm for more by --ntasks, or pass -n"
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
            " that trains; raise -n or lower --server-num"
        )
    return request.num_ranks


def _endpoints(config: RunConfig, num_ranks: int) -> tuple[str, ...]:
    """An endpoint for each rank, servers first; fewer endpoints than ranks of a role go round.

    Raises:
        ConfigError: only one of the two roles has endpoints, or a role has more of them than ranks.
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


def _start(words: Sequence[str], environ: Mapping[str, str], *, saves: bool = False) -> tuple[int, bool]:
    """Run a child to its end, hand it the signals that come.

    Returns: its exit code, and whether that end is what somebody wanted.

    Args:
        words: its command line.
        environ: its environment.
        saves: the job saves itself and ends at USR1, which every launcher hands to its ranks; so the first signal that
            would end the launcher becomes that.
    """
    from hpcps.telemetry.console import is_terminal, relay

    print(f"hpcps launch: {shlex.join(words)}", file=sys.stderr, flush=True)
    # A signal that comes before the child waits for it. What is ignored (nohup) stays so.
    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    passed = [number for number, handler in handlers.items() if handler != signal.SIG_IGN]
    came: list[int] = []
    waiting: list[int] = []
    child: subprocess.Popen[bytes] | None = None

    def hand_on() -> None:
        while child is not None and waiting:
            number = waiting.pop()
            if saves and len(came) == 1 and number in _ENDS:
                os.write(2, f"hpcps launch: {signal.Signals(number).name}: asks the job to save itself\n".encode())
                child.send_signal(signal.SIGUSR1)
            elif number != signal.SIGINT or saves or not _terminal_interrupts():
                child.send_signal(number)

    def take(number: int, _frame: FrameType | None) -> None:
        if number != signal.SIGUSR2:  # which asks for a trace, and for no end
            came.append(number)
        waiting.append(number)
        hand_on()

    def prepare() -> None:
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)  # nothing trains on after its launcher was killed
        for number in passed:
            signal.signal(number, signal.SIG_DFL)
        if saves:
            os.setpgid(0, 0)  # Ctrl-C comes to the launcher alone
        _set_mask(mask)

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    try:
        for number in passed:
            signal.signal(number, take)
        source = subprocess.DEVNULL if saves else None
        errors = subprocess.PIPE if is_terminal() else None  # no rank can know of the terminal
        child = subprocess.Popen(list(words), env=dict(environ), preexec_fn=prepare, stdin=source, stderr=errors)
        hand_on()
        _set_mask(mask)
        relay(child)
        code = child.wait()
    except OSError as error:
        print(f"hpcps launch: cannot start {words[0]!r}: {error.strerror}; check that it runs", file=sys.stderr)
        return 1, True
    finally:
        for number in passed:
            signal.signal(number, handlers[number])
        _set_mask(mask)
    was_killed = code < 0
    code = 128 - code if was_killed else code
    ends = [number for number in came if number in _ENDS]
    if code == REQUEUE:
        return code, True
    if ends and code:
        print(f"hpcps launch: ended by {signal.Signals(ends[-1]).name}", file=sys.stderr)
        code = 128 + ends[-1] if code in (_FAILED, 128 + signal.SIGUSR1) else code
    elif code in _KILLED and not was_killed:
        print(
            f"hpcps launch: a rank was ended by {signal.Signals(code - 128).name}, the line above says which and where;"
            f" {_KILLED[code]}",
            file=sys.stderr,
        )
    return code, code == 0 or bool(came)


def _set_mask(mask: Iterable[int]) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _terminal_interrupts() -> bool:
    """True if Ctrl-C reaches the child by itself: both are in the terminal's foreground group."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
