"""Runs the launcher as a child process, forwards signals to it, and explains its exit code."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import FrameType

from hpcps.core.config import REQUEUE
from hpcps.runtime.supervisor import Supervisor, SupervisorThread
from hpcps.runtime.supervisor_protocol import FAILED, LOST, Stop
from hpcps.telemetry.console import is_terminal, relay

__all__ = ["OUT_OF_MEMORY", "end_process", "run_child", "say"]

OUT_OF_MEMORY = 253
"""Exit code that srun(1) reserves for a task that exceeded the job's memory. Versions that return 1 say why."""

_POLL_S = 0.1
_KILL_S, _KILL_AFTER_LOSS_S = 5.0, 1.0
"""Time that a launcher gets to end its ranks; less after a loss, because it may wait for a host that is gone."""

_LIBC = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1

_KILLED = {
    128 + signal.SIGKILL: "usually its host ran out of memory; check dmesg there",
    128 + signal.SIGBUS: "usually /dev/shm or a file system was full",
    128 + signal.SIGSEGV: "a library crashed; set PYTHONFAULTHANDLER=1 to see the stack",
}
"""The likely cause, by exit code."""

TERMINATING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_SIGNALS = (*TERMINATING, signal.SIGUSR1, signal.SIGUSR2)


class SignalForwarder:
    """Forwards the signals of this process, once the child exists. Ignored signals (nohup) stay ignored.

    Args:
        saves: the job checkpoints and exits on SIGUSR1, which every launcher forwards to its ranks. The first
            terminating signal is therefore forwarded as SIGUSR1.
        thread: that of the supervisor, which otherwise takes the first terminating signal to the scripts of an open
            job. Launchers would kill the ranks within a second.
    """

    def __init__(self, *, saves: bool, thread: SupervisorThread | None) -> None:
        self.received: list[int] = []
        """The signals that end the job. A script may handle the others and continue."""
        self.is_relayed = False
        self.has_own_group = saves or (thread is not None and thread.supervisor.num_ranks != 1)
        self._saves = saves
        self._thread = thread
        self._child: subprocess.Popen[bytes] | None = None
        self._waiting: list[int] = []
        numbers = [each for each in _SIGNALS if signal.getsignal(each) != signal.SIG_IGN]
        self._handlers = {number: signal.signal(number, self._on_signal) for number in numbers}

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Forward the signals that have arrived, and all later ones."""
        self._child = child
        self._forward()

    def close(self) -> None:
        """Restore the handlers."""
        for number, handler in self._handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number in TERMINATING or (self._saves and number == signal.SIGUSR1):
            self.received.append(number)
        self._waiting.append(number)
        if len(self._waiting) == 1:  # else this handler has interrupted another, which forwards both signals
            self._forward()

    def _forward(self) -> None:
        while self._child is not None and self._waiting:
            self._send(self._child, self._waiting[0])
            del self._waiting[0]

    def _send(self, child: subprocess.Popen[bytes], number: int) -> None:
        name = signal.Signals(number).name
        thread = self._thread if number in TERMINATING else None
        job = None if thread is None else thread.supervisor.open_job
        if (self._saves or (job is not None and job.saves)) and len(self.received) == 1 and number in TERMINATING:
            os.write(2, f"hpcps launch: {name}: requesting a checkpoint\n".encode())
            child.send_signal(signal.SIGUSR1)
        elif thread is not None and job is not None and not (job.saves or self.is_relayed):
            self.is_relayed = True
            stop = Stop(number, 128 + number, f"the launcher received {name}")
            thread.calls.put(partial(thread.supervisor.stop_scripts, stop))
        elif thread is not None and self.is_relayed and not (number == signal.SIGINT and _terminal_interrupts()):
            return  # Slurm, shells and timeout(1) repeat their signals; only a user's repetition means "now"
        elif number != signal.SIGINT or self.has_own_group or not _terminal_interrupts():
            if thread is not None:
                thread.supervisor.expects_end = True
            child.send_signal(number)


def say(text: str) -> None:
    """Print a line of ``hpcps launch``."""
    with contextlib.suppress(OSError):  # a job whose terminal is gone must still be supervised
        print(f"hpcps launch: {text}\n", end="", file=sys.stderr, flush=True)


def _terminal_interrupts() -> bool:
    """True if this process is in the terminal's foreground group, all of which Ctrl-C reaches."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def run_child(
    words: Sequence[str], environ: Mapping[str, str], *, saves: bool = False, thread: SupervisorThread | None = None
) -> tuple[int, bool]:
    """Run a child process to completion, and forward signals to it.

    Args:
        words: its command line.
        environ: its environment.
        saves: see `SignalForwarder`.
        thread: that of the supervisor, which runs as long as the child, and ends it if it is overdue.

    Returns: its exit code, and whether the exit was intended.
    """
    signals = SignalForwarder(saves=saves, thread=thread)

    def prepare() -> None:
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)  # end the job if this process is killed
        _remove_stale_rendezvous(environ)
        if signals.has_own_group:
            os.setpgid(0, 0)  # so that Ctrl-C reaches only the parent

    def end_child(code: int) -> None:
        seconds = _KILL_AFTER_LOSS_S if code == LOST else _KILL_S
        threading.Thread(target=end_process, args=[child, seconds], daemon=True).start()

    try:
        source = subprocess.DEVNULL if saves or (signals.has_own_group and os.isatty(0)) else None
        errors = subprocess.PIPE if is_terminal() else None  # the ranks cannot detect the terminal themselves
        child = subprocess.Popen(list(words), env=dict(environ), preexec_fn=prepare, stdin=source, stderr=errors)
        if thread is not None:
            thread.start(end_child)
        signals.forward_to(child)
        relay(child)
        code = _wait(child)
        if thread is not None:
            thread.close()
            code = _corrected(code, thread.supervisor)
    except OSError as error:
        say(f"cannot start {words[0]!r}: {error.strerror}; check that it runs")
        return FAILED, True
    finally:
        signals.close()
    return _outcome(words[0], code, signals.received, was_relayed=signals.is_relayed)


def _corrected(code: int, supervisor: Supervisor) -> int:
    """The launcher's return code, unless the supervisor knows better."""
    # Open MPI's mpirun may crash when several ranks exit with a nonzero code, as they do for a requeue.
    has_crashed = supervisor.code != 0 and -code in (signal.SIGSEGV, signal.SIGABRT)
    if has_crashed or (supervisor.is_overdue and code != OUT_OF_MEMORY):
        return -signal.SIGKILL if supervisor.code == LOST else supervisor.code  # no rank is known to have been killed
    if not code and (supervisor.abort is not None or supervisor.open_job is not None):
        say("the launcher has reported success, but the job did not reach its end")  # as mpirun does without a host
        return supervisor.code or LOST
    return code


def _remove_stale_rendezvous(environ: Mapping[str, str]) -> None:
    """Open MPI 5 does not start where a killed mpirun with the same process id has left its rendezvous files."""
    base = environ.get("TMPDIR") or environ.get("TEMP") or environ.get("TMP") or "/tmp"
    host = os.uname().nodename.partition(".")[0]  # other hosts may share the directory
    with contextlib.suppress(OSError):
        for path in Path(base, f"ompi.{os.getpid()}").glob(f"pmix.{host}.*"):
            path.unlink()


def _wait(child: subprocess.Popen[bytes]) -> int:
    """Wait for the child, and wake now and then to run signal handlers.

    Python runs them in the main thread. A signal that another thread takes, or that arrives just before a blocking
    wait begins, does not interrupt that wait.
    """
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return child.wait(_POLL_S)


def _outcome(launcher: str, code: int, received: Sequence[int], *, was_relayed: bool) -> tuple[int, bool]:
    """Explain the child's return code after these signals; returns what `run_child` does."""
    was_killed = code < 0
    code = 128 - code if was_killed else code
    ends = [number for number in received if number in TERMINATING]
    if code == REQUEUE:
        return code, True
    if was_relayed and not code:
        code = FAILED  # the scripts have ended cleanly, but their training is incomplete
    if ends and code:
        say(f"ended by {signal.Signals(ends[-1]).name}")
        code = 128 + ends[-1] if code in (FAILED, 128 + signal.SIGUSR1) else code
    elif code == OUT_OF_MEMORY and os.path.basename(launcher) == "srun":
        say("a rank exceeded the job's memory; raise Slurm's --mem or --mem-per-cpu")
    elif code in _KILLED and not was_killed:
        say(f"a rank was ended by {signal.Signals(code - 128).name} (the line above names it); {_KILLED[code]}")
    return code, code == 0 or bool(received)


def end_process(process: subprocess.Popen[bytes], seconds: float) -> None:
    """Terminate a launcher, which then kills its ranks, and kill it after some time."""
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    process.kill()
    process.wait()
