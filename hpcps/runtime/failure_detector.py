"""Whether all ranks are alive and get on: the first server sees it over sockets of its own.

MPI says nothing of a rank that died or hangs elsewhere. The system closes the sockets of a process that dies, and a
lost host leaves keepalives without an answer.

    every rank      follows ── where it is, when asked ──▶ the first server   watches
    its socket ends without a word                      ──▶ says who is gone, and ends the job
    the server's ends                                   ──▶ each rank ends itself
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import fcntl
import json
import logging
import os
import resource
import secrets
import socket
import struct
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from hpcps.checkpoint.signals import interrupts
from hpcps.policy.hang_detection import HangDetector, HangStatus, Position

__all__ = ["FailureDetector", "RankStatus", "position"]

logger = logging.getLogger(__name__)

_LOOK_S = 2.0
_LAUNCHER_S = 3.0
"""Launchers that end the job by themselves do so within this, with the exit code that tells why."""
_HEARD_S = 0.5
"""What a rank says reaches the user through the launcher, within this."""
_END_S = 15.0
"""All ranks of a job that is over leave within this."""
_CONNECT_S = 3.0
_ANSWER_S = 30.0
"""The watching rank may be slow to begin."""
_LINE_BYTES = 1 << 20
_MOST_THREADS, _MOST_FRAMES = 50, 40
"""That a rank tells of."""
_HELLO = b"hpcps\n"
_HERE = b"here\n"
_BYE = b"bye\n"
_LOST = b"lost\n"
"""A rank is gone, and the others begin again."""
_WHERE = b"where\n"
_GONE = "%s is gone, killed or lost with its host; the job ends: %s"
_ANEW = "%s is gone, killed or lost with its host; the others run the script again without it: %s"
_SIOCGIFADDR = 0x8915
_NO_SCRIPT = (str(Path(__file__).parents[1]), *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")))


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStatus:
    """What the watch asks of a job.

    Args:
        deadline_s: seconds for which all ranks may stand still while one waits for others.
        silence_s: seconds after which a host that answers nothing is lost.
        serves: this rank runs no script.
        waits_for: tells what this rank waits for from others; empty: nothing.
        goes_on: says from where the job can go on, should it be lost.
        end: ends the job; told whether it lost a rank, so that its launcher may wait for that.
        begin_anew: lets this rank begin again without the one that is lost; None: the job ends then.
    """

    deadline_s: float
    silence_s: float
    serves: bool
    waits_for: Callable[[], str]
    goes_on: Callable[[], str]
    end: Callable[[bool], None]
    begin_anew: Callable[[], None] | None = None


class FailureDetector:
    """A rank's end. Each rank makes one, shows the others its address, and joins.

    Args:
        rank: this one.
        names: what users call the ranks, in their order.
        hosts: theirs.
        first: the rank that watches.
    """

    def __init__(self, rank: int, names: Sequence[str], *, hosts: Sequence[str], first: int) -> None:
        self._rank = rank
        self._names = names
        self._first = first
        self._speaker = next((each for each, host in enumerate(hosts) if host != hosts[first]), int(first == 0))
        """Who says it if the watching rank is gone: one of another host, if there is any."""
        self._watcher = _Watcher(names, local=len(set(hosts)) == 1) if rank == first else None
        self._socket: socket.socket | None = None
        self._over = False
        self.address = self._watcher.address if self._watcher is not None else ""
        """What the others need, from the rank that watches."""

    def join(self, address: str, job: RankStatus) -> None:
        """Watch, or be watched, from now on.

        Args:
            address: of the rank that watches.
            job: what is watched.

        Raises:
            OSError: the rank that watches cannot be reached.
        """
        if self._watcher is not None:
            self._watcher.start(job)
        place = json.loads(address)
        self._socket = _connect(place["hosts"], place["port"], f"{place['word']} {self._rank}\n".encode())
        _keep_alive(self._socket, job.silence_s)
        os.register_at_fork(after_in_child=partial(_let_go, self._socket))
        threading.Thread(target=self._follow, args=[self._socket, job], name="hpcps-follow", daemon=True).start()

    def leave(self) -> None:
        """This rank ends, and has said why."""
        self._over = True
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.sendall(_BYE)

    def close(self, *, anew: bool = False) -> None:
        """All ranks have come to their end, or begin again because one is gone."""
        self._over = True
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.sendall(_LOST if anew else _BYE)
        if self._watcher is not None:
            self._watcher.close(anew=anew)

    def _follow(self, end: socket.socket, job: RankStatus) -> None:
        line, ends = b"", False
        with contextlib.suppress(OSError), end, end.makefile("rb") as lines:
            while (line := lines.readline()) not in (b"", _LOST):
                ends |= line == _BYE
                if line == _WHERE:
                    end.sendall(json.dumps(dataclasses.asdict(position(job))).encode() + b"\n")
        if job.begin_anew is not None and not (self._over or ends):
            if self._rank == self._speaker and line != _LOST:
                logger.error(_ANEW, self._names[self._first], job.goes_on())
            job.begin_anew()
        elif not self._over:
            self._end_soon(job, _END_S if ends else _LAUNCHER_S)
            if self._rank == self._speaker and not ends:
                logger.error(_GONE, self._names[self._first], job.goes_on())

    def _end_soon(self, job: RankStatus, seconds: float) -> None:
        """End this rank, unless it does so by itself."""
        _after(seconds, lambda: None if self._over else job.end(True))


class _Watcher:
    """Hears all ranks, on a thread of its own.

    Args:
        names: what users call the ranks.
        local: all are on this host.
    """

    def __init__(self, names: Sequence[str], *, local: bool) -> None:
        self._names = names
        self._socket = socket.create_server(("127.0.0.1" if local else "", 0), backlog=len(names))
        self._word = secrets.token_hex(16)
        hosts = ["127.0.0.1"] if local else _addresses()
        self.address = json.dumps({"hosts": hosts, "port": self._socket.getsockname()[1], "word": self._word})
        self._positions: dict[int, Position] = {}
        """Of the ranks that have answered since they were asked last."""
        self._writers: dict[int, asyncio.StreamWriter] = {}
        self._loop = asyncio.new_event_loop()
        self._over = asyncio.Event()
        self._ends = False
        """A rank has said that it ends: so do all others."""
        self._is_lost = False
        """A rank is gone, and all others leave to begin again."""

    def start(self, job: RankStatus) -> None:
        """Begin to hear."""
        self._job = job
        self._hang_detector = HangDetector(len(self._names), job.deadline_s)
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=[self._watch()], name="hpcps-watch", daemon=True
        )
        self._thread.start()

    def close(self, *, anew: bool) -> None:
        """All ranks have come to their end, or begin again."""
        self._is_lost |= anew
        self._loop.call_soon_threadsafe(self._over.set)
        self._thread.join(_CONNECT_S)

    async def _watch(self) -> None:
        server = await asyncio.start_server(self._meet, sock=self._socket, limit=_LINE_BYTES)
        over = asyncio.create_task(self._over.wait())
        while not (await asyncio.wait([over], timeout=_LOOK_S))[0]:
            self._judge(self._hang_detector.look(self._positions, time.monotonic()))
            self._positions = {}
            self._tell(_WHERE)
        self._tell(_LOST if self._is_lost else _BYE)
        server.close()
        while self._writers:
            await asyncio.sleep(0.001)

    async def _meet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Hear one rank to its end; whoever does not know the word is let go."""
        try:
            word, rank = (await asyncio.wait_for(reader.readline(), _CONNECT_S)).split()
            if secrets.compare_digest(word, self._word.encode()):
                await self._hear(int(rank), reader, writer)
        except (OSError, ValueError, asyncio.TimeoutError):
            logger.debug("somebody else came to the port of the watch")
        finally:
            writer.close()

    async def _hear(self, rank: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        _keep_alive(writer.get_extra_info("socket"), self._job.silence_s)
        writer.write(_HELLO)
        if await reader.readline() != _HERE:
            return  # it has given up to wait for this
        self._writers[rank] = writer
        line, launcher_s = b"", _LAUNCHER_S
        try:
            while (line := await reader.readline()) not in (b"", _BYE, _LOST):
                self._positions[rank] = _read(line)
        except OSError:  # its host is silent, and so is a launcher that waits for it
            launcher_s = _HEARD_S
        del self._writers[rank]
        if self._over.is_set() or self._is_lost:
            return
        if line == _BYE:
            if not self._ends:
                self._tell(_BYE)
            self._ends = True
        elif self._job.begin_anew is not None and not self._ends:
            self._is_lost = True
            self._tell(_LOST)
            if line != _LOST:
                logger.error(_ANEW, self._names[rank], self._job.goes_on())
        else:
            interrupts.forget()
            _after(_END_S if self._ends else launcher_s, self._end_lost)
            if not self._ends:
                logger.error(_GONE, self._names[rank], self._job.goes_on())

    def _end_lost(self) -> None:
        if not self._over.is_set():
            self._job.end(True)

    def _tell(self, line: bytes) -> None:
        for writer in self._writers.values():
            writer.write(line)

    def _judge(self, verdict: HangStatus) -> None:
        """Say who waits for long, and where the others are; end a job that hangs."""
        if not verdict.waits_s:
            return
        at_work = [rank for rank, each in self._positions.items() if each.place and not each.waits_for]
        where = [f"{self._names[rank]} is at {self._positions[rank].place}" for rank in at_work[:3]]
        silent = [f"{name} does not answer" for rank, name in enumerate(self._names) if rank not in self._positions]
        logger.warning(
            "%s has waited %.0f s for %s; %s",
            self._names[verdict.waiting],
            verdict.waits_s,
            self._positions[verdict.waiting].waits_for,
            ", ".join([*where, *silent[:3]]) or "all ranks wait",
        )
        if verdict.hangs:
            _after(_LAUNCHER_S, partial(self._job.end, False))
            for rank, each in sorted(self._positions.items()):
                logger.error("%s:\n%s", self._names[rank], "\n".join(each.stacks))
            logger.error(
                "cannot go on: no rank has worked for %.0f s, need one that does; the stacks above say where each is:"
                " mend what hangs, or raise comm.deadline_s. The job ends: %s",
                verdict.waits_s,
                self._job.goes_on(),
            )


def position(job: RankStatus) -> Position:
    """Where this process is."""
    frames = sys._current_frames()
    main = threading.main_thread()
    stacks = {
        thread.name: traceback.StackSummary.extract(
            traceback.walk_stack(frames[thread.ident]), limit=_MOST_FRAMES, lookup_lines=False
        )
        for thread in (main, *(each for each in threading.enumerate()[:_MOST_THREADS] if each is not main))
        if thread.ident in frames
    }
    script = next(iter(stacks.values()))
    own = next((frame for frame in script if not frame.filename.startswith((*_NO_SCRIPT, "<"))), script[0])
    used = resource.getrusage(resource.RUSAGE_SELF)
    return Position(
        waits_for=job.waits_for(),
        place="" if job.serves else f"{own.filename}:{own.lineno} in {own.name}",
        stacks=tuple(
            f"  {name}: " + " < ".join(f"{frame.name} ({Path(frame.filename).name}:{frame.lineno})" for frame in stack)
            for name, stack in stacks.items()
        ),
        cpu_s=used.ru_utime + used.ru_stime + _children_s("self"),
        num_blocks=used.ru_inblock + used.ru_oublock,
    )


def _children_s(process: str) -> float:
    """Processor time of the processes that one started, and that they did, as far as they are still there."""
    seconds = 0.0
    for tasks in Path(f"/proc/{process}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            for child in tasks.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                seconds += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK") + _children_s(child)
    return seconds


def _after(seconds: float, function: Callable[[], None]) -> None:
    """Call a function later, whatever this thread does until then."""
    timer = threading.Timer(seconds, function)
    timer.daemon = True
    timer.start()


def _let_go(connection: socket.socket) -> None:
    """In a process that was forked: the connection ends with the rank, not with its loading processes."""
    descriptor = connection.detach()
    if descriptor >= 0:
        os.close(descriptor)


def _read(line: bytes) -> Position:
    fields = json.loads(line)
    return Position(**{**fields, "stacks": tuple(fields["stacks"])})


def _addresses() -> list[str]:
    """Of this host's interfaces, its loopback last."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in reversed(socket.if_nameindex()):
            with contextlib.suppress(OSError):  # it has none
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                found.append(socket.inet_ntoa(answer[20:24]))
    return found


def _connect(hosts: Sequence[str], port: int, greeting: bytes) -> socket.socket:
    """The first connection to who answers as it should: an address may be that of another host too."""
    problem = OSError("there is no address")
    for host in hosts:
        try:
            found = socket.create_connection((host, port), timeout=_CONNECT_S)
            found.settimeout(_ANSWER_S)
            found.sendall(greeting)
            if found.recv(len(_HELLO), socket.MSG_WAITALL) == _HELLO:
                found.settimeout(None)
                found.sendall(_HERE)
                return found
            found.close()
        except OSError as error:
            problem = error
    raise problem


def _keep_alive(connection: socket.socket, silence_s: float) -> None:
    """Let the system end a connection to a host that is silent, whether something was sent to it or not."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_USER_TIMEOUT, int(1000 * silence_s)),
        (socket.TCP_KEEPIDLE, 2),
        (socket.TCP_KEEPINTVL, 2),
    ):
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
