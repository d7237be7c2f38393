"""A rank's connection to the supervisor: it reports the rank's state, and carries out what the supervisor decides.

A thread of its own serves it, so it works while the script waits in a collective. If the supervisor is lost, each rank
of an open job ends itself.
"""

from __future__ import annotations

import contextlib
import faulthandler
import logging
import os
import resource
import select
import signal
import socket
import sys
import sysconfig
import threading
import time
import traceback
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from msgspec.structs import replace

from hpcps.checkpoint.signals import interrupts
from hpcps.errors import ChannelError
from hpcps.launch.sockets import call_after
from hpcps.policy.hang_detection import Position
from hpcps.runtime.interpreter import flush_files
from hpcps.runtime.supervisor_protocol import (
    CONNECT_S,
    LAUNCHER_S,
    LOST,
    Abort,
    Connection,
    GiveUp,
    JobStart,
    Message,
    Poll,
    ScriptEnded,
    Stage,
    Status,
    Stop,
    connect,
)

if TYPE_CHECKING:
    from hpcps.comm.channel import Channel

__all__ = ["LIBRARIES", "Member", "SupervisorLink", "read_position"]

logger = logging.getLogger(__name__)

_REPORT_S = 1.0
_STUCK_S = 5.0
"""A wait of this length is for a script that has ended, if the job stops or that script has made no further step."""
_POLL_S = 0.05
_MAX_THREADS, _MAX_FRAMES = 50, 40
"""Limits on the stacks that a rank reports."""
LIBRARIES = (str(Path(__file__).parents[1]), *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A rank's part in a job.

    Args:
        waits_for: returns what the rank waits for from other ranks; empty: nothing.
        on_supervisor_lost: names the supervisor, if this is the rank to do so.
    """

    channel: Channel
    job: JobStart
    role: Literal["server", "worker"]
    waits_for: Callable[[], str]
    checkpoint_dir: Callable[[], str]
    on_supervisor_lost: Callable[[], None]
    num_steps: Callable[[], int]
    is_saving: Callable[[], bool]


class SupervisorLink:
    """It only keeps the rank's state until `connect` is called. Any thread may call the methods.

    Attributes:
        end_job: ends this rank and all others with an exit code.
        is_launched: ``hpcps launch`` has started this rank.
        is_exiting: Python's exit handlers run or have run, so a signal without a handler lets them finish.
        has_given_up: the job could not be closed, so this rank must not finalize MPI.
        stop: why the job stops; None while it does not.
    """

    def __init__(self) -> None:
        self.end_job: Callable[[int], None] = lambda code: None
        self.supervisor_name = ""
        self.is_launched = False
        self.is_exiting = False
        self.has_given_up = False
        self.stop: Stop | None = None
        self._status = Status()
        self._member: Member | None = None
        self._guard: SignalGuard | None = None
        self._connection: Connection | None = None
        self._descriptor = -1
        """A plain duplicate stays open through Python's shutdown, so the connection ends with the process."""
        self._lock = threading.RLock()
        self._is_connecting = threading.Lock()
        self._is_aborted = threading.Event()

    @property
    def is_connected(self) -> bool:
        """Waits for the result of `connect`."""
        with self._is_connecting:
            return self._connection is not None

    @property
    def is_stoppable(self) -> bool:
        """The rank is in a job whose scripts end together."""
        return self._member is not None and not self._member.job.saves

    @property
    def is_killed(self) -> bool:
        """A signal would have killed the script, so the job will be aborted."""
        return self._status.stage is Stage.KILLED

    def connect(self, address: str, *, rank: int, name: str) -> None:
        """Connect in the background to the supervisor that messages call ``name``, instead of any other."""
        self.supervisor_name = name
        self._is_connecting.acquire()
        self._disconnect()
        self._report(rank=rank, host=_printable(socket.gethostname()))
        os.register_at_fork(after_in_child=self._leave_child)
        threading.Thread(target=self._follow, args=[address], name="hpcps-link", daemon=True).start()

    def send(self, message: Message) -> None:
        """Send a message, if there is a connection."""
        with self._lock:
            if self._connection is not None:
                self._connection.send(message)

    def announce_server(self, rank: int) -> None:
        """Report that this rank runs no script, before it can `join`."""
        self._report(stage=Stage.SERVING, rank=rank, role="server")

    def join(self, member: Member) -> None:
        """Report that this rank is in a job, which ends if the rank is lost."""
        is_server = member.role == "server"
        if not member.job.saves:  # else signals request a checkpoint. Slurm signals all ranks, the servers too.
            numbers = [signal.SIGTERM, signal.SIGHUP, signal.SIGINT] if is_server else [signal.SIGTERM, signal.SIGHUP]
            self._guard = SignalGuard(numbers, self._report_signal)
            is_main = threading.current_thread() is threading.main_thread()
            if is_server and is_main and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
                signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # Slurm's warning, sbatch --signal, is for the scripts
        with self._lock:
            if self._connection is not None:
                self._connection.limit_silence(member.job.heartbeat_timeout_s)
            self._member = member
            stage = Stage.SERVING if is_server else Stage.RUNNING
            self._report(stage=stage, rank=member.channel.rank, role=member.role)

    def close_job(self, channel: Channel) -> None:
        """Close the channel, unless the supervisor finds that this stalls: the script may have to save results."""
        self._enter(Stage.CLOSING)
        try:
            channel.close()
        except ChannelError:
            if not self.has_given_up:
                raise
        self._release_signals()
        with self._lock:
            self._enter(Stage.RUNNING, role="")
            self._member = None

    def end_script(self, code: int) -> None:
        """Report that the script has ended, and its files are written."""
        if self.is_connected:  # a short script ends before the connection is made
            self._report(stage=Stage.ENDED, code=code)

    def refuse(self, text: str) -> bool:
        """Have ``hpcps launch`` print a refusal, and end the job without MPI's banners; False if it cannot."""
        if self.is_launched and self.is_connected:
            self._report(refusal=_printable(text))
        return bool(self._status.refusal)

    def announce_abort(self, code: int) -> None:
        """Report that this rank ends the job, and wait until the others know that no rank is lost."""
        self._report(stage=Stage.ABORTING, code=code)
        if self._connection is not None:
            self._is_aborted.wait(CONNECT_S)
        if self._status.refusal:
            time.sleep(LAUNCHER_S)  # hpcps launch ends the launcher before that

    def _enter(self, stage: Stage, **changes: Any) -> None:
        with self._lock:
            is_final = self._status.stage in (Stage.KILLED, Stage.ENDED, Stage.ABORTING)
            self._report(stage=self._status.stage if is_final else stage, **changes)

    def _report(self, position: Position | None = None, **changes: Any) -> None:
        with self._lock:
            if (member := self._member) is not None:
                changes |= {"num_steps": member.num_steps(), "checkpoint_dir": os.fsencode(member.checkpoint_dir())}
            self._status = status = replace(self._status, **changes)
            is_saving = status.stage is Stage.SERVING and member is not None and member.is_saving()
            self.send(replace(status, stage=Stage.SAVING if is_saving else status.stage, position=position))

    def _report_signal(self, number: int) -> None:
        self.send(Stop(number, 128 + number, f"rank {self._status.rank} received {signal.Signals(number).name}"))

    def _follow(self, address: str) -> None:
        try:
            connection = connect(address)
            self._descriptor = os.dup(connection.socket.fileno())
            self._connection = connection
            self._report()
        except OSError as error:
            logger.warning("%s is unreachable over TCP (%s), so it cannot watch this rank", self.supervisor_name, error)
            return
        finally:
            self._is_connecting.release()
        with contextlib.suppress(OSError):
            self._serve(connection)
        if self._connection is connection:
            self._disconnect()
            self._end_without_supervisor()

    def _serve(self, connection: Connection) -> None:
        poll = select.poll()
        poll.register(connection.socket, select.POLLIN)
        before = None
        before_s = time.monotonic()
        is_polled = True
        silent_s = 0.0  # counted in waits, so that a suspension of the job adds nothing
        while True:
            wait_s = max(0.0, before_s + _REPORT_S - time.monotonic()) if is_polled else _REPORT_S
            if poll.poll(1000 * wait_s):
                silent_s = 0.0
                for message in connection.receive():
                    is_polled = is_polled or isinstance(message, Poll)
                    self._take(message)
            elif is_polled:
                position = self._position()
                now_s = time.monotonic()
                self._report(position.after(before, now_s - before_s))
                before = position
                before_s = now_s
                is_polled = False
            elif (member := self._member) is not None and not self.is_launched:
                silent_s += wait_s
                if silent_s >= member.job.deadline_s and member.waits_for():
                    return  # the first server has frozen, and its supervisor with it

    def _position(self) -> Position:
        if (member := self._member) is None:
            return Position(waits_for="", place="", stacks=(), cpu_s=0.0, num_blocks=0)
        return read_position(waits_for=member.waits_for(), is_server=member.role == "server")

    def _take(self, message: Message) -> None:
        member = self._member
        has_script = member is not None and member.role == "worker" and self._status.stage is not Stage.ENDED
        if isinstance(message, Abort):
            self._end_soon(message.code, message.delay_s + (0.0 if message.rank == self._status.rank else LAUNCHER_S))
        elif isinstance(message, GiveUp) and member is not None:
            self.has_given_up = True
            member.channel.interrupt(ChannelError("the job does not close", rank=member.channel.rank))
        elif isinstance(message, ScriptEnded) and member is not None and has_script:
            call_after(0.0, partial(self._interrupt_stuck_wait, member, message))
        elif isinstance(message, Stop) and has_script:
            self.stop = message
            if signal.getsignal(message.number) != signal.SIG_DFL:
                signal.pthread_kill(threading.main_thread().ident or 0, message.number)  # interrupts its system call
            elif not self.is_exiting:
                flush_files()
                self._enter(Stage.KILLED, code=self._status.code or message.code)

    def _end_soon(self, code: int, delay_s: float) -> None:
        """End the job after a delay. The signals that the launcher sends until then are only the consequence."""
        self._release_signals()
        interrupts.discard()
        own_abort_s = LAUNCHER_S if self._status.stage is Stage.ABORTING else 0.0
        call_after(delay_s + own_abort_s, partial(self.end_job, code))
        self._is_aborted.set()

    def _end_without_supervisor(self) -> None:
        if self._status.stage in (Stage.CLOSING, Stage.ENDED):
            time.sleep(LAUNCHER_S)  # the first server may have closed the job a moment earlier
        if (member := self._member) is not None and not self._is_aborted.is_set():
            self._end_soon(LOST, LAUNCHER_S)
            member.on_supervisor_lost()

    def _interrupt_stuck_wait(self, member: Member, ended: ScriptEnded) -> None:
        """Raise in a script that waits for an ended one, as a collective of its process group would."""
        channel = member.channel
        since_s = time.monotonic()
        while self._member is member and self._status.stage not in (Stage.ENDED, Stage.ABORTING):
            may_complete = self.stop is None and member.num_steps() < ended.num_steps
            if may_complete or not channel.waits_for:
                since_s = time.monotonic()
            elif time.monotonic() - since_s > _STUCK_S:
                text = f"cannot wait for {channel.waits_for}: the script of rank {ended.rank} has ended"
                channel.interrupt(ChannelError(text, rank=channel.rank))
                return
            time.sleep(_POLL_S)

    def _release_signals(self) -> None:
        if self._guard is not None:
            self._guard.release()

    def _disconnect(self) -> None:
        with self._lock:
            connection = self._connection
            self._connection = None
            if connection is not None:
                with contextlib.suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)
                os.close(self._descriptor)

    def _leave_child(self) -> None:
        """A forked child is no rank, and DataLoader workers must not keep the connection open after the rank dies."""
        self.is_launched = False
        self._lock = threading.RLock()
        self._is_connecting = threading.Lock()
        if self._connection is not None:
            os.close(self._connection.socket.detach())
            os.close(self._descriptor)
            self._connection = None


class SignalGuard:
    """Calls ``report`` from a background thread for those of some signals that have their default handler.

    Such a signal would kill this process, and the launcher would then kill the ranks that still save. A Python handler
    would not do: it cannot run while the script waits in a collective, and frameworks chain to the handler that they
    find. ``faulthandler`` writes to a pipe from C, and ``signal.getsignal`` does not see it. A handler that the script
    installs replaces it.
    """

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


def _printable(text: str) -> str:
    """Names of files and threads need not be valid Unicode."""
    return text.encode(errors="backslashreplace").decode()


def read_position(*, waits_for: str, is_server: bool) -> Position:
    """Return the stacks of this process, and its CPU and disk use."""
    frames = sys._current_frames()
    main = threading.main_thread()
    stacks = {
        thread.name: traceback.StackSummary.extract(
            traceback.walk_stack(frames[thread.ident]), limit=_MAX_FRAMES, lookup_lines=False
        )
        for thread in (main, *(each for each in threading.enumerate()[:_MAX_THREADS] if each is not main))
        if thread.ident in frames
    }
    frames.clear()  # it holds this frame: the cycle would keep the other frames' tensors until a garbage collection
    script = next(iter(stacks.values()))
    own = next((frame for frame in script if not frame.filename.startswith((*LIBRARIES, "<"))), script[0])
    used = resource.getrusage(resource.RUSAGE_SELF)
    return Position(
        waits_for=_printable(waits_for),
        place="" if is_server else _printable(f"{own.filename}:{own.lineno} in {own.name}"),
        stacks=tuple(
            _printable(f"  {name}: " + " < ".join(f"{at.name} ({Path(at.filename).name}:{at.lineno})" for at in stack))
            for name, stack in stacks.items()
        ),
        cpu_s=used.ru_utime + used.ru_stime + _children_s("self"),
        num_blocks=used.ru_inblock + used.ru_oublock,
        stack_id=zlib.crc32(ascii([(frame.filename, frame.lineno) for frame in script]).encode()),
    )


def _children_s(process: str) -> float:
    """CPU seconds of the descendants of a process that still exist."""
    seconds = 0.0
    for tasks in Path(f"/proc/{process}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in tasks.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                seconds += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") + _children_s(child)
    return seconds
