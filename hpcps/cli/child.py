"""Runs the launcher as a child process, forwards signals to it, and explains its exit code."""

from __future__ import annotations

import contextlib
import ctypes
import os
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

from hpcps.core.config import REQUEUE

if TYPE_CHECKING:
    from hpcps.launch.exit_watch import ExitWatch
    from hpcps.launch.signal_relay import JobConnection

__all__ = ["FAILED", "LOST", "OUT_OF_MEMORY", "run_child", "set_mask"]

FAILED = 1
"""Exit code of a launcher after any failure."""
LOST = 128 + signal.SIGKILL
"""Exit code of a job that has lost a host."""
OUT_OF_MEMORY = 253
"""Exit code that srun(1) reserves for a task that exceeded the job's memory. Versions that return 1 say why."""

_POLL_S = 0.1
_KILL_S = 1.0
"""Time that a launcher gets to end the ranks that it still reaches."""

_LIBC = ctypes.CDLL(None)
_PR_SET_PDEATHSIG = 1

_KILLED = {
    128 + signal.SIGKILL: "usually its host ran out of memory; check dmesg there",
    128 + signal.SIGBUS: "usually /dev/shm or a file system was full",
    128 + signal.SIGSEGV: "a library crashed; set PYTHONFAULTHANDLER=1 to see the stack",
}
"""The likely cause, by exit code."""

ABORT_S = 5.0
"""Time in which a job ends by itself: after the grace period, or after its launcher was terminated."""
TERMINATING = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_SIGNALS = (*TERMINATING, signal.SIGUSR1, signal.SIGUSR2)


class SignalForwarder:
    """Blocks signals until the child exists, and then forwards them. Ignored signals (nohup) stay ignored.

    Args:
        saves: the job checkpoints and exits on SIGUSR1, which every launcher forwards to its ranks. The first
            terminating signal is therefore forwarded as SIGUSR1.
        connection: takes the first terminating signal to the scripts. The child is then terminated only at the
            ``deadline``, after the grace period, or by a further Ctrl-C.
    """

    def __init__(self, *, saves: bool, connection: JobConnection | None) -> None:
        from hpcps.launch.signal_relay import GRACE_S

        self.received: list[int] = []
        """The signals that end the job. A script may handle the others and continue."""
        self.deadline: threading.Timer | None = None
        self.has_own_group = saves or connection is not None
        self._limit_s = GRACE_S + ABORT_S
        self._saves = saves
        self._connection = connection
        self._child: subprocess.Popen[bytes] | None = None
        self._waiting: list[int] = []
        self._handlers = {each: signal.getsignal(each) for each in _SIGNALS if signal.getsignal(each) != signal.SIG_IGN}
        self._mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)

    def install(self) -> None:
        """Replace the signal handlers of this process."""
        for number in self._handlers:
            signal.signal(number, self._on_signal)

    def prepare_child(self) -> None:
        """Run in the child, between fork and exec."""
        for number in self._handlers:
            signal.signal(number, signal.SIG_DFL)
        if self.has_own_group:
            os.setpgid(0, 0)  # so that Ctrl-C reaches only the parent
        set_mask(self._mask)

    def forward_to(self, child: subprocess.Popen[bytes]) -> None:
        """Forward the signals that have arrived, and all later ones."""
        self._child = child
        self._forward()
        set_mask(self._mask)

    def close(self) -> None:
        """Restore the handlers and the mask."""
        if self.deadline is not None:
            self.deadline.cancel()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        set_mask(self._mask)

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
        if self._saves and len(self.received) == 1 and number in TERMINATING:
            os.write(2, f"hpcps launch: {signal.Signals(number).name}: requesting a checkpoint\n".encode())
            child.send_signal(signal.SIGUSR1)
        elif number in TERMINATING and self.deadline is not None:
            # Slurm, shells and timeout(1) repeat their signals; only a user's repetition means "now".
            if number == signal.SIGINT and _terminal_interrupts():
                child.send_signal(number)
        elif number in TERMINATING and self._connection is not None and self._connection.send(number):
            self.deadline = threading.Timer(self._limit_s, child.terminate)
            self.deadline.start()
        elif number != signal.SIGINT or self.has_own_group or not _terminal_interrupts():
            child.send_signal(number)


def set_mask(mask: Iterable[int]) -> None:
    """Set the signals that this thread blocks."""
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _terminal_interrupts() -> bool:
    """True if this process is in the terminal's foreground group, all of which Ctrl-C reaches."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def run_child(
    words: Sequence[str],
    environ: Mapping[str, str],
    *,
    saves: bool = False,
    connection: JobConnection | None = None,
    lost_hosts: Callable[[], Sequence[str]] | None = None,
    watch: ExitWatch | None = None,
) -> tuple[int, bool]:
    """Run a child process to completion, and forward signals to it.

    Args:
        words: its command line.
        environ: its environment.
        saves: see `SignalForwarder`.
        connection: see `SignalForwarder`.
        lost_hosts: returns the hosts of the job that have stopped responding. The child is then ended, because
            launchers wait for such a host.
        watch: finds that the job stalls after its scripts have ended. The child is then ended, and the exit code is
            that of the scripts.

    Returns: its exit code, and whether the exit was intended.
    """
    from hpcps.telemetry.console import is_terminal, relay

    print(f"hpcps launch: {shlex.join(words)}", file=sys.stderr, flush=True)
    signals = SignalForwarder(saves=saves, connection=connection)
    lost: list[str] = []
    watcher: threading.Thread | None = None

    def prepare() -> None:
        _LIBC.prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)  # end the job if this process is killed
        _remove_stale_rendezvous(environ)
        signals.prepare_child()

    try:
        signals.install()
        source = subprocess.DEVNULL if saves or (signals.has_own_group and os.isatty(0)) else None
        errors = subprocess.PIPE if is_terminal() else None  # the ranks cannot detect the terminal themselves
        child = subprocess.Popen(list(words), env=dict(environ), preexec_fn=prepare, stdin=source, stderr=errors)
        if lost_hosts is not None:
            threading.Thread(target=_end_on_loss, args=[child, lost_hosts, signals.received, lost], daemon=True).start()
        if watch is not None:
            watcher = threading.Thread(target=_end_on_stall, args=[child, watch], daemon=True)
            watcher.start()
        signals.forward_to(child)
        relay(child)
        code = _wait(child)
        if watch is not None and watcher is not None:
            watcher.join()
            # Open MPI's mpirun may crash when several ranks exit with a nonzero code, as they do for a requeue.
            has_crashed = watch.code != 0 and -code in (signal.SIGSEGV, signal.SIGABRT)
            code = watch.code if watch.is_overdue or has_crashed else code
    except OSError as error:
        print(f"hpcps launch: cannot start {words[0]!r}: {error.strerror}; check that it runs", file=sys.stderr)
        return 1, True
    finally:
        signals.close()
    was_relayed = signals.deadline is not None
    return _outcome(words[0], code, signals.received, has_lost_host=bool(lost), was_relayed=was_relayed)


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


def _outcome(
    launcher: str, code: int, received: Sequence[int], *, has_lost_host: bool, was_relayed: bool
) -> tuple[int, bool]:
    """Explain the child's return code after these signals; returns what `run_child` does."""
    was_killed = code < 0
    code = 128 - code if was_killed else code
    ends = [number for number in received if number in TERMINATING]
    if code == REQUEUE:
        return code, True
    if has_lost_host and not ends:
        return LOST, False
    if was_relayed and not code:
        code = FAILED  # the scripts have ended cleanly, but their training is incomplete
    if ends and code:
        print(f"hpcps launch: ended by {signal.Signals(ends[-1]).name}", file=sys.stderr)
        code = 128 + ends[-1] if code in (FAILED, 128 + signal.SIGUSR1) else code
    elif code == OUT_OF_MEMORY and os.path.basename(launcher) == "srun":
        print("hpcps launch: a rank exceeded the job's memory; raise Slurm's --mem or --mem-per-cpu", file=sys.stderr)
    elif code in _KILLED and not was_killed:
        print(
            f"hpcps launch: a rank was ended by {signal.Signals(code - 128).name} (the line above names it);"
            f" {_KILLED[code]}",
            file=sys.stderr,
        )
    return code, code == 0 or bool(received)


def _end_on_loss(
    child: subprocess.Popen[bytes], lost_hosts: Callable[[], Sequence[str]], received: Sequence[int], lost: list[str]
) -> None:
    """End the child once a host is lost, and add the hosts to ``lost``. A job that was told to end keeps its time."""
    while child.returncode is None:
        if (found := lost_hosts()) and set(received).isdisjoint(TERMINATING):
            lost += found
            print(f"hpcps launch: {', '.join(found)} stopped responding; ending this attempt", file=sys.stderr)
            _end(child, _KILL_S)
            return
        time.sleep(_POLL_S)


def _end_on_stall(child: subprocess.Popen[bytes], watch: ExitWatch) -> None:
    while child.returncode is None:
        if watch.poll(_POLL_S):
            _end(child, ABORT_S)
            return


def _end(child: subprocess.Popen[bytes], seconds: float) -> None:
    """Terminate the child, which then kills its ranks, and kill it after some time."""
    child.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(seconds)
    child.kill()
