"""The supervisor of a job: it has one connection to each rank, names a lost one, relays signals, and bounds the end.

It runs in ``hpcps launch``. Under the user's own mpirun or srun it runs in the first server.

    a rank's connection ends while it is in a job, or its host is silent  ──▶  the job is aborted
    no rank makes progress                                                ──▶  their stacks, and the job is aborted
    a signal arrives, or a DDP script fails                               ──▶  every script gets the signal
    after that, all scripts have ended and one has failed, or time is up  ──▶  the job is aborted
    no script runs, some wait in job.close(), and the exit limit passes   ──▶  they stop waiting, and run on
    all scripts have ended, or the job is aborted, and the limit passes   ──▶  the launcher is ended

The grace period is torchrun's. MPI launchers kill all ranks as soon as one exits, and within a second of a signal, so
no rank exits until all scripts have ended. No rank can bound the end: closing the windows, ``MPI_Finalize`` and the
launcher's exit have no deadline, and Python runs no thread during its shutdown.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import secrets
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from hpcps.launch.descriptors import BASE
from hpcps.launch.sockets import host_addresses
from hpcps.policy.hang_detection import HangDetector, Position
from hpcps.runtime.supervisor_protocol import (
    FAILED,
    GRACE_S,
    HANDSHAKE_S,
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
    greeting_of,
)

__all__ = ["EXIT_TIMEOUT_S", "TIMEOUT_VARIABLE", "Peer", "Supervisor", "SupervisorThread", "loss_message"]

EXIT_TIMEOUT_S = 30.0
TIMEOUT_VARIABLE = "HPCPS_EXIT_TIMEOUT_S"

_TICK_S = 0.1
_MAX_TICK_S = 2.0
"""Longest interval between ticks that is counted; a longer one means that the job was suspended."""
_HANG_POLL_S = 2.0
"""Every rank that responds sends a position within this time."""
_OUTPUT_S = 0.5
"""A rank's output reaches the user through the launcher within this time."""
_MAX_NAMED = 4


@dataclass(slots=True, eq=False)
class Peer:
    """A rank, as the supervisor knows it."""

    send: Callable[[Message], None]
    status: Status = Status()  # noqa: RUF009
    heard_s: float = 0.0
    has_exited: bool = False


class Supervisor:
    """The decisions. It owns no socket and reads no clock, and one thread at a time may change it.

    Args:
        num_ranks: of the job.
        say: prints a line.
        heartbeat_timeout_s: silence after which a host counts as lost, until a job reports its own.
        exit_limit_s: time that a job may take to end after its scripts.

    Attributes:
        jobs: those that the script has started.
        stop: why the scripts were told to end, if they were.
        abort: how the job is aborted, if it is.
        code: the first exit code other than 0, of a rank or of the abort; else 0.
        has_trained: a worker has completed a step.
        checkpoint_dir: the last that a rank has reported.
        silent_hosts: the hostnames of those whose connections have timed out.
        expects_end: the launcher was told to kill the ranks, so none counts as lost.
        is_overdue: the launcher must be ended.
    """

    def __init__(
        self, num_ranks: int, *, say: Callable[[str], None], heartbeat_timeout_s: float, exit_limit_s: float = math.inf
    ) -> None:
        self.heartbeat_timeout_s = heartbeat_timeout_s
        self.num_ranks = num_ranks
        self.jobs: list[JobStart] = []
        self.stop: Stop | None = None
        self.abort: Abort | None = None
        self.code = 0
        self.has_trained = False
        self.checkpoint_dir = ""
        self.silent_hosts: set[str] = set()
        self.expects_end = False
        self.is_overdue = False
        self._say = say
        self._exit = _ExitClock(exit_limit_s)
        self._peers: dict[Peer, None] = {}
        self._news: list[Stop | ScriptEnded] = []
        """What all ranks in the job have got, for those that join later."""
        self._positions: dict[int, Position] = {}
        self._hangs = HangDetector(num_ranks, math.inf)
        self._now_s = 0.0
        self._polled_s = 0.0
        self._grace_end_s = math.inf
        self._overdue_s = math.inf

    @property
    def open_job(self) -> JobStart | None:
        """The job that some rank has joined and not left."""
        return self.jobs[-1] if self.jobs and any(peer.status.role for peer in list(self._peers)) else None

    def responsive_hosts(self) -> set[str]:
        """The hostnames of the ranks that have lately sent something. Any thread."""
        since_s = self._now_s - max(self.heartbeat_timeout_s, _HANG_POLL_S)
        return {peer.status.host for peer in list(self._peers) if peer.heard_s >= since_s}

    def receive(self, peer: Peer, message: Message) -> None:
        """Take a rank's message."""
        if isinstance(message, Status):
            self._note_status(peer, message)
        elif isinstance(message, Stop):
            self.stop_scripts(message)
        elif isinstance(message, JobStart):
            self.jobs.append(message)
            self.heartbeat_timeout_s = message.heartbeat_timeout_s
            self._hangs = HangDetector(self.num_ranks, message.deadline_s)

    def disconnect(self, peer: Peer, *, is_silent: bool) -> None:
        """Take the end of a rank's connection. Outside a job a script may exit or ``exec`` as it likes."""
        if peer not in self._peers or self.is_overdue:  # the launcher kills the ranks of an overdue job
            return
        peer.has_exited = True
        status = peer.status
        if is_silent:
            self.silent_hosts.add(status.host)
        if (status.role or (is_silent and status.stage is Stage.RUNNING)) and self.abort is None:
            if not self.expects_end:
                self._say(loss_message(status.name, self.checkpoint_dir, self.open_job))
            self._abort(LOST, delay_s=_OUTPUT_S if is_silent else LAUNCHER_S, launcher_s=2 * LAUNCHER_S)
        if is_silent and self.abort is not None:  # launchers wait for such a host
            self._overdue_s = self._now_s

    def lose_hosts(self, hostnames: Collection[str]) -> None:
        """End the job, because no process runs on these hosts any more, although their kernels may respond."""
        self._say(f"{', '.join(hostnames)} stopped responding; ending this attempt")
        self.silent_hosts.update(hostnames)
        self._abort(LOST, delay_s=0.0)
        self._overdue_s = self._now_s

    def stop_scripts(self, stop: Stop) -> None:
        """Send a signal to all scripts, and start the grace period."""
        if self.stop is None and self.abort is None and not self.is_overdue:
            self.stop = stop
            self._grace_end_s = self._now_s + GRACE_S
            self._say(f"{stop.reason}; the workers get {signal.Signals(stop.number).name}, and {GRACE_S:.0f} s to end")
            self._announce(stop)

    def tick(self, elapsed_s: float) -> None:
        """Let time pass."""
        elapsed_s = min(elapsed_s, _MAX_TICK_S)
        self._now_s += elapsed_s
        if self.is_overdue:
            return
        if self.stop is not None and self.abort is None:
            self._check_stop(self.stop)
        if self.abort is None and self._now_s >= self._polled_s + _HANG_POLL_S:
            self._check_hang()
        if self.abort is None:
            self._check_exit(elapsed_s)
        elif self._now_s >= self._overdue_s:
            self.is_overdue = True
            if self.code != LOST:
                self._say(f"the job was aborted, but did not end {self._stall()}; ending it with exit code {self.code}")

    def _note_status(self, peer: Peer, status: Status) -> None:
        before = peer.status
        self._peers[peer] = None
        peer.status = status
        peer.heard_s = self._now_s
        self.code = self.code or status.code
        self.has_trained = self.has_trained or status.num_steps > 0
        self.checkpoint_dir = os.fsdecode(status.checkpoint_dir) or self.checkpoint_dir
        if status.refusal:
            self._say(status.refusal)
            self._say = lambda text: None  # all else repeats it, or follows from it
        if status.position is not None:
            peer.send(Poll())
            if status.role:
                self._positions[status.rank] = status.position
        if status.role and not before.role:
            for message in self._news:
                peer.send(message)
        if status.stage is Stage.ABORTING:
            self._abort(status.code, delay_s=0.0, rank=status.rank)
        elif status.role and status.stage is Stage.ENDED and before.stage is not Stage.ENDED:
            if status.code:
                reason = f"the script of rank {status.rank} ended with exit code {status.code}"
                self.stop_scripts(Stop(int(signal.SIGTERM), status.code, reason))
            if not any(isinstance(each, ScriptEnded) for each in self._news):
                self._announce(ScriptEnded(status.rank, status.num_steps))

    def _announce(self, message: Stop | ScriptEnded) -> None:
        self._news.append(message)
        for peer in self._peers:
            if peer.status.role:
                peer.send(message)

    def _abort(self, code: int, *, delay_s: float, rank: int | None = None, launcher_s: float | None = None) -> None:
        """Have a rank abort the job; by default the first that responds, which tends to be on the launcher's host."""
        if self.abort is not None:
            return
        if rank is None:
            live = (peer for peer in self._peers if not peer.has_exited and peer.heard_s > self._now_s - _HANG_POLL_S)
            rank = min((peer.status.rank for peer in live), default=-1)
        if any(peer.status.refusal for peer in self._peers):  # end the launcher instead: MPI_Abort prints banners
            delay_s, launcher_s = LAUNCHER_S, _OUTPUT_S
        self.code = code
        self.abort = Abort(code, rank, delay_s)
        self._overdue_s = self._now_s + (self._exit.limit_s if launcher_s is None else launcher_s)
        for peer in self._peers:
            peer.send(self.abort)

    def _running_scripts(self) -> list[int]:
        """The workers of the job whose scripts may need more time."""
        done = (Stage.ENDED, Stage.KILLED)
        scripts = (peer.status for peer in self._peers if peer.status.role != "server")
        return sorted(status.rank for status in scripts if status.stage not in done)

    def _check_stop(self, stop: Stop) -> None:
        running = self._running_scripts()
        if running and self._now_s >= self._grace_end_s:
            self._say(f"the grace period of {GRACE_S:.0f} s is over; killing ranks {running}")
            self._abort(stop.code, delay_s=0.0)
        elif not running and self.code and any(peer.status.role == "worker" for peer in self._peers):
            self._abort(stop.code, delay_s=0.0)

    def _check_hang(self) -> None:
        """Say which rank has waited long and where the others are; abort the job if it hangs."""
        positions = self._positions
        self._positions = {}
        self._polled_s = self._now_s
        ranks = {peer.status.rank: peer.status for peer in self._peers if peer.status.role}
        running = self._running_scripts()
        if running and all(rank in positions and not positions[rank].waits_for for rank in running):
            # Ended scripts wait for the others, which may evaluate or upload for any time.
            ended = (rank for rank in positions if rank in ranks and ranks[rank].stage is Stage.ENDED)
            positions |= {rank: replace(positions[rank], waits_for="") for rank in ended}
        positions = {rank: each for rank, each in sorted(positions.items()) if rank in ranks}
        found = self._hangs.poll(positions, self._now_s, sees_all=len(self._peers) >= self.num_ranks)
        if not found.waits_s:
            return
        places = {rank: each.place for rank, each in positions.items() if each.place and not each.waits_for}
        busy = [f"{ranks[rank].name} is at {place}" for rank, place in places.items()]
        names = (ranks[rank].name if rank in ranks else f"rank {rank}" for rank in range(self.num_ranks))
        silent = [f"{name} does not respond" for rank, name in enumerate(names) if rank not in positions]
        waiting = ranks[found.waiting]
        self._say(
            f"{waiting.name} has waited {found.waits_s:.0f} s for {positions[found.waiting].waits_for};"
            f" {', '.join([*busy[:3], *silent[:3]]) or 'all ranks wait'}"
        )
        if found.hangs:
            for rank, each in positions.items():
                self._say("\n".join([f"{ranks[rank].name}:", *each.stacks]))
            self._say(
                f"cannot continue: no rank has made progress for {found.waits_s:.0f} s; fix the hang that the stacks"
                " above show, or raise comm.deadline_s. The job ends:"
                f" {_resume_hint(self.checkpoint_dir, self.open_job)}"
            )
            self._abort(FAILED, delay_s=_OUTPUT_S)

    def _check_exit(self, elapsed_s: float) -> None:
        """The clock stands while a script runs or a server writes a checkpoint, and until every rank has connected."""
        stages = {peer.status.stage for peer in self._peers}
        has_end = not stages.isdisjoint((Stage.CLOSING, Stage.ENDED)) and len(self._peers) >= self.num_ranks
        if not self._exit.has_run_out(elapsed_s, runs=has_end and stages.isdisjoint((Stage.RUNNING, Stage.SAVING))):
            return
        closing = [peer for peer in self._peers if peer.status.stage is Stage.CLOSING]
        stalled = self._stall()
        if closing and self._exit.num_run_out == 1:
            self._say(f"all workers have left the job, but it did not close {stalled}; the scripts go on without it")
            for peer in closing:
                peer.send(GiveUp())
            return
        self.code = self.code or int(any(peer.status.role == "worker" for peer in closing))
        self._say(f"the job has no script left to run, but did not end {stalled}; ending it with exit code {self.code}")
        self.is_overdue = True

    def _stall(self) -> str:
        left = sorted((peer.status for peer in self._peers if not peer.has_exited), key=lambda status: status.rank)
        sentences = []
        for stage in Stage:
            if names := [f"{each.rank} on {each.host}" for each in left if each.stage is stage]:
                more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
                who = f"ranks {', '.join(names[:_MAX_NAMED])}{more} are" if names[1:] else f"rank {names[0]} is"
                sentences.append(f"{who} {stage.value}")
        remaining = "; ".join(sentences) or "all ranks have exited, but the launcher has not"
        return f"within {self._exit.limit_s:g} s ({TIMEOUT_VARIABLE}): {remaining}"


@dataclass(slots=True)
class _ExitClock:
    limit_s: float
    waited_s: float = 0.0
    num_run_out: int = 0

    def has_run_out(self, elapsed_s: float, *, runs: bool) -> bool:
        self.waited_s = self.waited_s + elapsed_s if runs else 0.0
        if self.waited_s < self.limit_s:
            return False
        self.waited_s = 0.0
        self.num_run_out += 1
        return True


def loss_message(name: str, checkpoint_dir: str, job: JobStart | None) -> str:
    """The line that names a lost rank."""
    return f"{name} was lost (killed, or its host failed); the job ends: {_resume_hint(checkpoint_dir, job)}"


def _resume_hint(checkpoint_dir: str, job: JobStart | None) -> str:
    from hpcps.checkpoint.directory import resume_hint  # imported late, because it loads numpy

    return resume_hint(checkpoint_dir, copied=job is not None and job.has_replicas)


class SupervisorThread:
    """Serves a supervisor's connections from a background thread. It listens on loopback only if the job ``is_local``.

    Attributes:
        address: what the ranks pass to ``connect``.
        calls: functions to run in the thread. A signal handler may add one.
    """

    def __init__(self, supervisor: Supervisor, *, is_local: bool) -> None:
        self.supervisor = supervisor
        self.calls: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._token = secrets.token_hex(16)
        self._listener = socket.create_server(("127.0.0.1" if is_local else "", 0), backlog=supervisor.num_ranks + BASE)
        self._listener.setblocking(False)
        hosts = ["127.0.0.1"] if is_local else host_addresses()
        self.address = ",".join([self._token, str(self._listener.getsockname()[1]), *hosts])
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._strangers: dict[Connection, float] = {}
        """When each connection that has not presented the token is dropped."""
        self._on_overdue: Callable[[int], None] = lambda code: None
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="hpcps-supervisor", daemon=True)

    def start(self, on_overdue: Callable[[int], None] = lambda code: None) -> None:
        """Start the thread. It calls ``on_overdue`` once with the exit code, if the launcher must be ended."""
        self._on_overdue = on_overdue
        self._thread.start()

    def close(self) -> None:
        """Read what has arrived, and close all connections."""
        self._is_closed = True
        if self._thread.is_alive():
            self._thread.join()
        for key in list((self._selector.get_map() or {}).values()):
            if key.data is not None:
                key.data[0].socket.close()
        self._selector.close()
        self._listener.close()

    def _run(self) -> None:
        ticked_s = time.monotonic()
        while not self._is_closed:
            self._serve(_TICK_S)
            while not self.calls.empty():
                self.calls.get()()
            if (elapsed_s := time.monotonic() - ticked_s) >= _TICK_S:
                ticked_s += elapsed_s
                was_overdue = self.supervisor.is_overdue
                self.supervisor.tick(elapsed_s)
                if self.supervisor.is_overdue and not was_overdue:
                    self._on_overdue(self.supervisor.code)
                for connection in [each for each, end_s in self._strangers.items() if end_s < ticked_s]:
                    self._drop(connection)
        for _ in range(2):  # a rank's last message, and then the end of its connection
            self._serve(0.0)

    def _serve(self, timeout_s: float) -> None:
        before_s = self.supervisor.heartbeat_timeout_s
        for key, _ in self._selector.select(timeout_s):
            if key.data is None:
                self._accept()
            else:
                self._read(*key.data)
        if self.supervisor.heartbeat_timeout_s != before_s:
            for key in self._selector.get_map().values():
                if key.data is not None:
                    key.data[0].limit_silence(self.supervisor.heartbeat_timeout_s)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):  # the client has gone, or will find the supervisor unreachable
            accepted = self._listener.accept()[0]
            accepted.setblocking(False)
            connection = Connection(accepted, token=self._token.encode())
            connection.limit_silence(self.supervisor.heartbeat_timeout_s)
            self._selector.register(accepted, selectors.EVENT_READ, (connection, Peer(connection.send)))
            self._strangers[connection] = time.monotonic() + HANDSHAKE_S
            accepted.send(greeting_of(self._token))

    def _read(self, connection: Connection, peer: Peer) -> None:
        try:
            messages = connection.receive()
        except BlockingIOError:
            return
        except OSError as error:
            self._drop(connection)
            self.supervisor.disconnect(peer, is_silent=not isinstance(error, ConnectionError))
            return
        if not connection.token:
            self._strangers.pop(connection, None)
        for message in messages:
            self.supervisor.receive(peer, message)

    def _drop(self, connection: Connection) -> None:
        self._strangers.pop(connection, None)
        self._selector.unregister(connection.socket)
        connection.socket.close()
