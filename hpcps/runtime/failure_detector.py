"""Detects dead ranks and hangs: the first server monitors all ranks over TCP connections of its own.

MPI does not report a rank that dies or hangs. The kernel closes the sockets of a dead process, and a lost host stops
responding to TCP keepalives.

    the first server polls                    ──▶ every rank responds with its position
    a rank's connection closes without "bye"  ──▶ the first server names the rank and ends the job
    the first server's connection closes      ──▶ each rank ends itself
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import logging
import os
import resource
import socket
import sys
import sysconfig
import threading
import time
import traceback
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import msgspec

from hpcps.checkpoint.signals import interrupts
from hpcps.launch.handshake import CONNECT_S, HANDSHAKE_S, Listener, connect
from hpcps.policy.hang_detection import HangDetector, HangStatus, Position
from hpcps.runtime.shutdown import Note, RankShutdown, Supervisor, call_after

__all__ = ["FailureDetector", "JobHooks", "position", "read_position"]

logger = logging.getLogger(__name__)

_POLL_S = 2.0
_LAUNCHER_S = 3.0
"""A launcher that ends the job itself does so within this time, with a more informative exit code than ours."""
_OUTPUT_S = 0.5
"""A rank's output reaches the user through the launcher within this time."""
_END_S = 15.0
"""All ranks of a finished job exit within this time."""
_LINE_BYTES = 1 << 20
_SPARE_BACKLOG = 100
"""Connections that may wait to be accepted besides those of the ranks."""
_BYE = b"bye\n"
_WHERE = b"where\n"
_ABORTING = "%s was lost (killed, or its host failed); the job ends: %s"
_NOTE = b"["
"""How the notes of ``shutdown.py`` begin."""
_MAX_THREADS, _MAX_FRAMES = 50, 40
"""Limits on the stacks that a rank reports."""
_LIBRARIES = (str(Path(__file__).parents[1]), *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHooks:
    """The timeouts and callbacks that the failure detector needs from a job.

    Args:
        deadline_s: how long a rank may wait for others while no rank makes progress.
        heartbeat_timeout_s: time after which an unresponsive host counts as lost.
        is_server: this rank runs no script.
        waits_for: returns what this rank is waiting for from other ranks; empty: nothing.
        resume_hint: returns a sentence that says from where the job can resume.
        end: aborts the job; its argument is True if a rank was lost, for which the launcher might wait.
        shutdown: receives the notes to this rank.
        supervisor: receives the notes of all ranks, on the monitor's rank.
    """

    deadline_s: float
    heartbeat_timeout_s: float
    is_server: bool
    waits_for: Callable[[], str]
    resume_hint: Callable[[], str]
    end: Callable[[bool], None]
    shutdown: RankShutdown | None = None
    supervisor: Supervisor | None = None


class FailureDetector:
    """One rank's part of the failure detector. Every rank creates one, gets the monitor's address, and joins.

    Args:
        rank: this rank.
        names: the name of each rank in messages.
        hosts: the host of each rank.
        first: the rank that runs the monitor.
    """

    def __init__(self, rank: int, names: Sequence[str], *, hosts: Sequence[str], first: int) -> None:
        self._rank = rank
        self._names = names
        self._first = first
        self._reporter = next((each for each, host in enumerate(hosts) if host != hosts[first]), int(first == 0))
        """The rank that reports the loss of the monitor's rank: one on another host, if there is any."""
        self._monitor = _Monitor(names, local=len(set(hosts)) == 1) if rank == first else None
        self._socket: socket.socket | None = None
        self._sending = threading.RLock()
        self._done = False
        self.address = self._monitor.listener.address if self._monitor is not None else ""
        """The address that the other ranks need; empty except on the monitor's rank."""

    def join(self, address: str, job: JobHooks) -> None:
        """Connect to the monitor at ``address``; on the monitor's rank, start it first.

        Raises:
            OSError: the monitor is unreachable.
        """
        if self._monitor is not None:
            self._monitor.start(job)
        self._socket = connect(address, self._rank)
        _keep_alive(self._socket, job.heartbeat_timeout_s)
        os.register_at_fork(after_in_child=partial(_close_in_child, self._socket))
        threading.Thread(target=self._follow, args=[self._socket, job], name="hpcps-detector", daemon=True).start()

    def send(self, note: Note) -> None:
        """Send a note to the supervisor. Any thread."""
        self._write(msgspec.json.encode(note) + b"\n")

    def leave(self) -> None:
        """Announce that this rank is exiting and has reported why, so that it does not count as lost."""
        self._done = True
        self._write(_BYE)
        if self._monitor is not None and self._socket is not None:
            self._monitor.has_said_bye.wait(CONNECT_S)

    def close(self) -> None:
        """Disconnect, because all ranks have finished."""
        self._done = True
        self._write(_BYE)
        if self._monitor is not None:
            self._monitor.close()

    def _write(self, line: bytes) -> None:
        if self._socket is not None:
            with self._sending, contextlib.suppress(OSError):
                self._socket.sendall(line)

    def _follow(self, connection: socket.socket, job: JobHooks) -> None:
        """Respond to the monitor's polls until the connection ends, then restart or end this rank."""
        line = b""
        ends = False
        before = None
        before_s = 0.0
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as lines:
            while line := lines.readline():
                ends |= line == _BYE
                if line == _WHERE:  # json, not msgspec.json, which rejects file names that are not UTF-8
                    now = position(job)
                    now_s = time.monotonic()
                    response = now.after(before, now_s - before_s)
                    before = now
                    before_s = now_s
                    self._write(json.dumps(dataclasses.asdict(response)).encode() + b"\n")
                elif job.shutdown is not None and line.startswith(_NOTE):
                    job.shutdown.receive(msgspec.json.decode(line, type=Note))
                elif job.shutdown is not None and ends:
                    job.shutdown.close()
        if not self._done:
            self._end_soon(job, _END_S if ends else _LAUNCHER_S)
            if self._rank == self._reporter and not ends:
                logger.error(_ABORTING, self._names[self._first], job.resume_hint())

    def _end_soon(self, job: JobHooks, seconds: float) -> None:
        """End this rank after a delay, unless it has finished by then."""
        call_after(seconds, lambda: None if self._done else job.end(True))


class _Monitor:
    """Monitors all ranks from a background thread.

    Args:
        names: the name of each rank in messages.
        local: all ranks are on this host, so listen on loopback only.
    """

    def __init__(self, names: Sequence[str], *, local: bool) -> None:
        self._names = names
        self._backlog = len(names) + _SPARE_BACKLOG
        self.listener = Listener(is_local=local, backlog=self._backlog)
        self._positions: dict[int, Position] = {}
        """The responses to the latest poll, by rank."""
        self._writers: dict[int, asyncio.StreamWriter] = {}
        self._connections: set[asyncio.StreamWriter] = set()
        """All open connections, including those that have not presented the token."""
        self._loop = asyncio.new_event_loop()
        self._done = asyncio.Event()
        self._is_ending = False
        """A rank has announced its exit, so all others will exit too."""
        self.has_said_bye = threading.Event()
        """The ranks have been told so, and will not report the monitor's rank as lost."""
        self._is_aborting = False
        """A rank was lost, and the launcher's signals to the others are only the consequence."""
        self._notes = b""
        """The notes that were broadcast, for ranks that connect later."""

    def start(self, job: JobHooks) -> None:
        """Start the monitor thread."""
        self._job = job
        self._hang_detector = HangDetector(len(self._names), job.deadline_s)
        self._thread = threading.Thread(target=self._run_loop, name="hpcps-monitor", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop, because all ranks have finished or restart."""
        with contextlib.suppress(RuntimeError):  # it has stopped already
            self._loop.call_soon_threadsafe(self._done.set)
        self._thread.join(CONNECT_S)

    def _run_loop(self) -> None:
        with contextlib.closing(self._loop):
            self._loop.run_until_complete(self._run())

    async def _run(self) -> None:
        listening = self.listener.socket
        server = await asyncio.start_server(self._accept, sock=listening, limit=_LINE_BYTES, backlog=self._backlog)
        done = asyncio.create_task(self._done.wait())
        while not (await asyncio.wait([done], timeout=_POLL_S))[0]:
            if self._job.supervisor is not None:
                self._positions = dict(self._job.supervisor.without_final_waits(self._positions))
            self._report_waits(self._hang_detector.poll(self._positions, time.monotonic()))
            self._positions = {}
            self._broadcast(_WHERE)
        self._broadcast(_BYE)
        server.close()
        while len(asyncio.all_tasks()) > 1:  # each connection has a task; the ranks disconnect by themselves
            for stranger in self._connections.difference(self._writers.values()):
                stranger.transport.abort()
            await asyncio.sleep(0.001)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one rank until it disconnects; drop a connection that does not present the token."""
        self._connections.add(writer)
        try:
            writer.write(self.listener.greeting)
            (rank,) = self.listener.identify(await asyncio.wait_for(reader.readline(), HANDSHAKE_S))
            await self._serve(int(rank), reader, writer)
        except (OSError, ValueError, asyncio.TimeoutError):
            logger.debug("the failure detector dropped a connection that is not from a rank")
        finally:
            self._connections.remove(writer)
            writer.close()

    async def _serve(self, rank: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _keep_alive(writer.get_extra_info("socket"), self._job.heartbeat_timeout_s)
        self._writers[rank] = writer
        writer.write(self._notes)
        line = b""
        launcher_s = _LAUNCHER_S
        try:
            while (line := await reader.readline()) not in (b"", _BYE):
                if line.startswith(_NOTE):
                    self._pass_on(line)
                else:
                    self._positions[rank] = msgspec.convert(json.loads(line), Position)
        except OSError:  # the host is unresponsive, so the launcher will not end the job
            launcher_s = _OUTPUT_S
        del self._writers[rank]
        if self._done.is_set():
            return
        if line == _BYE:
            if not self._is_ending:
                self._broadcast(_BYE)
            self._is_ending = True
            self.has_said_bye.set()
        else:
            interrupts.discard()
            self._is_aborting = True
            call_after(_END_S if self._is_ending else launcher_s, self._end_lost)
            if not self._is_ending:
                logger.error(_ABORTING, self._names[rank], self._job.resume_hint())

    def _pass_on(self, line: bytes) -> None:
        supervisor = None if self._is_ending or self._is_aborting else self._job.supervisor
        if supervisor is not None and supervisor.receive(msgspec.json.decode(line, type=Note)):
            self._notes += line
            self._broadcast(line)

    def _end_lost(self) -> None:
        if not self._done.is_set():
            self._job.end(True)

    def _broadcast(self, line: bytes) -> None:
        for writer in self._writers.values():
            writer.write(line)

    def _report_waits(self, status: HangStatus) -> None:
        """Log which rank has waited long and where the others are; end the job if it hangs."""
        if not status.waits_s:
            return
        busy = [rank for rank, each in self._positions.items() if each.place and not each.waits_for]
        where = [f"{self._names[rank]} is at {self._positions[rank].place}" for rank in busy[:3]]
        silent = [f"{name} does not respond" for rank, name in enumerate(self._names) if rank not in self._positions]
        logger.warning(
            "%s has waited %.0f s for %s; %s",
            self._names[status.waiting],
            status.waits_s,
            self._positions[status.waiting].waits_for,
            ", ".join([*where, *silent[:3]]) or "all ranks wait",
        )
        if status.hangs:
            call_after(_LAUNCHER_S, partial(self._job.end, False))
            for rank, each in sorted(self._positions.items()):
                logger.error("%s:\n%s", self._names[rank], "\n".join(each.stacks))
            logger.error(
                "cannot continue: no rank has made progress for %.0f s; fix the hang that the stacks above show, or"
                " raise comm.deadline_s. The job ends: %s",
                status.waits_s,
                self._job.resume_hint(),
            )


def position(job: JobHooks) -> Position:
    """What this process is waiting for, its stacks, and its CPU and disk use."""
    return read_position(waits_for=job.waits_for(), is_server=job.is_server)


def _close_in_child(connection: socket.socket) -> None:
    """Close the connection in a forked child, so that DataLoader workers do not keep it open after the rank dies."""
    descriptor = connection.detach()
    if descriptor >= 0:
        os.close(descriptor)


def _keep_alive(connection: socket.socket, heartbeat_timeout_s: float) -> None:
    """Let the kernel close the connection to an unresponsive host, whether the connection is idle or not."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * heartbeat_timeout_s))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2)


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
    own = next((frame for frame in script if not frame.filename.startswith((*_LIBRARIES, "<"))), script[0])
    used = resource.getrusage(resource.RUSAGE_SELF)
    return Position(
        waits_for=waits_for,
        place="" if is_server else f"{own.filename}:{own.lineno} in {own.name}",
        stacks=tuple(
            f"  {name}: " + " < ".join(f"{frame.name} ({Path(frame.filename).name}:{frame.lineno})" for frame in stack)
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
