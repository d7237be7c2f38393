"""Ends a job as torchrun does: every script gets the signal, and a grace period in which to save.

MPI launchers kill all ranks as soon as one dies. So no rank exits until the scripts of all workers have ended. The
notes travel over the failure detector's connections, which work while a script waits in a collective.

    a rank or hpcps launch gets a signal, or a DDP script fails  ── Stop ──▶   first server ── Stop ──▶ all ranks
    a script has ended, or has no handler for the signal         ── Ended ──▶  first server
    all have ended and one of them failed, or the time is up                   first server aborts the job

`SignalGuard` reports signals that would kill this process: the launcher would then kill the ranks that still save.
A Python handler would not do: it cannot run while the script waits in a collective, and frameworks chain to the handler
that they find. ``faulthandler`` writes to a pipe from C, and ``signal.getsignal`` does not see it. A handler that the
script installs replaces it.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec

from hpcps.comm.channel import Channel
from hpcps.errors import ChannelError
from hpcps.launch.signal_relay import GRACE_S
from hpcps.launch.sockets import call_after
from hpcps.policy.hang_detection import Position
from hpcps.runtime.interpreter import flush_files

__all__ = ["Ended", "Note", "RankShutdown", "SignalGuard", "Stop", "Supervisor", "Trained", "call_after"]

logger = logging.getLogger(__name__)

_STUCK_S = 5.0
"""A wait of this length is for a script that has ended, if the job stops or that script has made no further step."""
_POLL_S = 0.05
_FIRST_STEP_POLL_S = 0.25


class Stop(msgspec.Struct, tag=True, array_like=True):
    """The scripts get the signal ``number``, and the job ends with the exit code ``code``."""

    number: int
    code: int
    reason: str


class Ended(msgspec.Struct, tag=True, array_like=True):
    """A script needs no more time. It ``is_running`` if a signal would have killed it."""

    rank: int
    code: int
    num_steps: int = 0
    is_running: bool = False


class Trained(msgspec.Struct, tag=True, array_like=True):
    """The first worker has completed a step."""


Note = Stop | Ended | Trained


class Supervisor:
    """The first server's part: decides when the job is aborted.

    Args:
        workers: their ranks.
        abort: ends all ranks with an exit code.

    Attributes:
        on_trained: called once a script has completed a step.
    """

    def __init__(self, workers: Sequence[int], abort: Callable[[int], None]) -> None:
        self.on_trained: Callable[[], None] = lambda: None
        self._running = set(workers)
        self._abort = abort
        self._codes: dict[int, int] = {}
        self._stop: Stop | None = None
        self._has_announced_end = False
        self._timer: threading.Timer | None = None

    def receive(self, note: Note) -> bool:
        """Take a rank's note, and return whether all ranks must get it."""
        if isinstance(note, Trained) or (isinstance(note, Ended) and note.num_steps):
            self.on_trained()
        if isinstance(note, Trained):
            return False
        if isinstance(note, Stop):
            is_news = self._stop is None
            if is_news:
                self._stop = note
                self._timer = call_after(GRACE_S, self._time_out)
                name = signal.Signals(note.number).name
                logger.warning("%s; the workers get %s, and %.0f s to end", note.reason, name, GRACE_S)
        else:
            self._running.discard(note.rank)
            self._codes[note.rank] = self._codes.get(note.rank) or note.code
            is_news = not (note.is_running or self._has_announced_end)
            self._has_announced_end |= is_news
        if self._stop is not None and not self._running and any(self._codes.values()):
            call_after(0.0, partial(self._abort, self._stop.code))  # it needs the caller's thread to tell the ranks
        return is_news

    def without_final_waits(self, positions: Mapping[int, Position]) -> Mapping[int, Position]:
        """Hide from the hang detector that ended scripts wait for others, which may evaluate or upload for any time."""
        if not self._running or any(rank not in positions or positions[rank].waits_for for rank in self._running):
            return positions
        return {rank: replace(each, waits_for="") if rank in self._codes else each for rank, each in positions.items()}

    def close(self) -> None:
        """Abort nothing, because the job has closed."""
        if self._timer is not None:
            self._timer.cancel()

    def _time_out(self) -> None:
        assert self._stop is not None
        logger.error("the grace period of %.0f s is over; killing ranks %s", GRACE_S, sorted(self._running))
        self._abort(self._stop.code)


class RankShutdown:
    """One rank's part.

    Args:
        channel: its channel.
        send: sends a note to the `Supervisor`.
        is_server: it runs no script.
        num_steps: returns the steps that its script has completed.

    Attributes:
        stop: why the job stops; None while it does not.
        is_exiting: the script's main thread has ended, so a signal without a handler lets its exit handlers finish.
        is_killed: a signal would have killed the script, so the job will be aborted.
    """

    def __init__(
        self, channel: Channel, send: Callable[[Note], None], *, is_server: bool, num_steps: Callable[[], int]
    ) -> None:
        self.stop: Stop | None = None
        self.is_exiting = False
        self.is_killed = False
        self._channel = channel
        self._send = send
        self._is_server = is_server
        self._has_ended = False
        self._num_steps = num_steps
        self._guard: SignalGuard | None = None

    def guard_signals(self) -> None:
        """Stop the job on a signal that would kill this rank: Slurm signals all ranks, the servers too."""
        numbers = [signal.SIGTERM, signal.SIGHUP, *([signal.SIGINT] if self._is_server else [])]
        self._guard = SignalGuard(numbers, lambda number: self.report_signal(f"rank {self._channel.rank}", number))
        is_main = threading.current_thread() is threading.main_thread()
        if self._is_server and is_main and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # Slurm's warning, sbatch --signal, is for the scripts

    def report_first_step(self) -> None:
        """Send `Trained` once the script has completed a step. It returns then, or when the script has ended."""
        while not (self._has_ended or self._num_steps()):
            time.sleep(_FIRST_STEP_POLL_S)
        if not self._has_ended:
            self._send(Trained())

    def report_signal(self, receiver: str, number: int) -> None:
        """Have a signal passed on to all scripts. Any thread."""
        self._send(Stop(number, 128 + number, f"{receiver} received {signal.Signals(number).name}"))

    def report_end(self, code: int) -> None:
        """Announce that the script has ended and its files are written. A failure stops the other scripts."""
        self._has_ended = True
        rank = self._channel.rank
        if code:
            self._send(Stop(int(signal.SIGTERM), code, f"the script of rank {rank} ended with exit code {code}"))
        self._send(Ended(rank, code, self._num_steps()))

    def receive(self, note: Note) -> None:
        """Take a note from the `Supervisor`."""
        if self._is_server or self._has_ended or isinstance(note, Trained):
            return
        if isinstance(note, Ended):
            call_after(0.0, partial(self._interrupt_stuck_wait, note))
            return
        self.stop = note
        if signal.getsignal(note.number) != signal.SIG_DFL:
            signal.pthread_kill(threading.main_thread().ident or 0, note.number)  # which interrupts its system call
        elif not self.is_exiting:
            self.is_killed = True
            flush_files()
            self._send(Ended(self._channel.rank, note.code, is_running=True))

    def close(self) -> None:
        """Let signals kill this rank again, because the job has closed or is being aborted."""
        self._has_ended = True
        if self._guard is not None:
            self._guard.release()

    def _interrupt_stuck_wait(self, ended: Ended) -> None:
        """Raise in a script that waits for an ended one, as a collective of its process group would."""
        since_s = time.monotonic()
        while not self._has_ended:
            time.sleep(_POLL_S)
            may_complete = self.stop is None and self._num_steps() < ended.num_steps
            if may_complete or not self._channel.waits_for:
                since_s = time.monotonic()
            elif time.monotonic() - since_s > _STUCK_S:
                text = f"cannot wait for {self._channel.waits_for}: the script of rank {ended.rank} has ended"
                self._channel.interrupt(ChannelError(text, rank=self._channel.rank))
                return


class SignalGuard:
    """Calls ``report`` from a background thread for those of some signals that have their default handler."""

    def __init__(self, numbers: Iterable[int], report: Callable[[int], None]) -> None:
        self._report = report
        self._pipes: dict[int, int] = {}
        """The writing end, by signal."""
        self._forking = threading.local()
        for number in filter(_is_default, numbers):
            source, self._pipes[number] = os.pipe()
            faulthandler.register(number, self._pipes[number], all_threads=False)
            threading.Thread(target=self._read, args=[source, number], name="hpcps-signal", daemon=True).start()
        # A child may be terminated before its first instruction, and must die of that.
        os.register_at_fork(before=self._block, after_in_parent=self._unblock, after_in_child=self._leave_child)

    def release(self) -> None:
        """Let the signals kill this process again. Any thread."""
        for number in filter(_is_default, list(self._pipes)):  # unregistering would remove the script's handler too
            if (pipe := self._pipes.pop(number, None)) is not None:
                faulthandler.unregister(number)
                os.close(pipe)

    def _read(self, source: int, number: int) -> None:
        while os.read(source, 1 << 16):
            self._report(number)
        os.close(source)

    def _block(self) -> None:
        numbers = set(self._pipes)
        self._forking.blocked = numbers - signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def _unblock(self) -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, self._forking.blocked)

    def _leave_child(self) -> None:
        self.release()
        self._unblock()


def _is_default(number: int) -> bool:
    return signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler)
