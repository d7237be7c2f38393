"""Bounds the time between the end of a job's scripts and the end of ``hpcps launch``.

No rank can do that: closing the windows, ``MPI_Finalize`` and the launcher's own exit wait for other processes without
a deadline, and Python runs no thread during its shutdown. So each rank reports its `Stage` to ``hpcps launch``.

    no script runs, and some wait in job.close()  ── the limit passes ──▶  they stop waiting, and run on
    all scripts have ended, or a rank aborts      ── the limit passes ──▶  the launcher is ended

The clock stands while a script runs or a server writes a checkpoint, and until every rank has connected.
"""

from __future__ import annotations

import contextlib
import math
import selectors
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from hpcps.errors import ConfigError
from hpcps.launch.descriptors import BASE, raise_limit
from hpcps.launch.exit_report import GIVE_UP, Stage
from hpcps.launch.handshake import MAX_LINE_BYTES, Listener

__all__ = ["EXIT_TIMEOUT_S", "TIMEOUT_VARIABLE", "ExitWatch", "exit_timeout_s"]

EXIT_TIMEOUT_S = 30.0
"""Default limit; the same as the grace period after a signal."""
TIMEOUT_VARIABLE = "HPCPS_EXIT_TIMEOUT_S"

_MAX_GAP_S = 2.0
"""Longest interval between polls that is counted; a longer one means that the job was suspended."""
_USUAL_FILES = 1024
_MAX_NAMED = 4
_PLACES = {
    Stage.SERVING: "still serving",
    Stage.RUNNING: "still running the script",
    Stage.SAVING: "still writing a checkpoint",
    Stage.ABORTING: "in MPI_Abort",
    Stage.CLOSING: "closing the job",
    Stage.ENDED: "closing the job, in Python's shutdown or in MPI_Finalize",
}
"""The likeliest causes first."""


def exit_timeout_s(environ: Mapping[str, str]) -> float:
    """Return the limit that the user has set, or the default.

    Raises:
        ConfigError: it is not a positive number.
    """
    text = environ.get(TIMEOUT_VARIABLE, "")
    try:
        seconds = float(text or EXIT_TIMEOUT_S)
    except ValueError:
        seconds = math.nan
    if not seconds > 0:
        raise ConfigError(f"cannot accept {TIMEOUT_VARIABLE}={text!r}: need seconds above 0; write inf for no limit")
    return seconds


@dataclass(slots=True)
class _Rank:
    connection: socket.socket
    unread: bytes = b""
    number: int = -1
    host: str = ""
    stage: Stage = Stage.RUNNING
    has_served: bool = False
    has_exited: bool = False


class ExitWatch:
    """The end in ``hpcps launch``. One thread calls `poll` for as long as the launcher runs.

    Args:
        num_ranks: of the job.
        limit_s: see `exit_timeout_s`.
        is_local: listen on loopback only.
        say: prints a line.

    Attributes:
        address: the value of ``EXIT_WATCH_VARIABLE`` for the ranks.
        code: the first exit code other than 0 that a rank has reported; else 0.
        is_overdue: `poll` has found that the launcher must be ended.
    """

    def __init__(self, num_ranks: int, *, limit_s: float, is_local: bool, say: Callable[[str], None]) -> None:
        if num_ranks + BASE > _USUAL_FILES:
            raise_limit(num_ranks + BASE)
        self._num_ranks = num_ranks
        self._limit_s = limit_s
        self._say = say
        self._listener = Listener(is_local=is_local, backlog=num_ranks + BASE)
        self._listener.socket.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener.socket, selectors.EVENT_READ)
        self._ranks: list[_Rank] = []
        self._waited_s = 0.0
        self._has_interrupted = False
        self.address = self._listener.address
        self.code = 0
        self.is_overdue = False

    def poll(self, timeout_s: float) -> bool:
        """Take the ranks' reports for at most that long, and return `is_overdue`."""
        began_s = time.monotonic()
        stages = self._stages()
        for key, _ in self._selector.select(timeout_s):
            if key.data is None:
                self._accept()
            else:
                self._read(key.data)
        if not (self._is_timed(stages) and self._is_timed(stages := self._stages())):
            self._waited_s = 0.0
            return False
        self._waited_s += min(time.monotonic() - began_s, _MAX_GAP_S)
        if self._waited_s < self._limit_s:
            return False
        if Stage.CLOSING in stages and Stage.ABORTING not in stages and not self._has_interrupted:
            self._interrupt()
            return False
        is_cut_short = any(each.stage is Stage.CLOSING and not each.has_served for each in self._ranks)
        self.code = self.code or int(is_cut_short)
        event = "was aborted" if Stage.ABORTING in stages else "has no script left to run"
        self._say(
            f"the job {event}, but did not end within {self._limit_s:g} s ({TIMEOUT_VARIABLE}): {self._remaining()};"
            f" ending it with exit code {self.code}"
        )
        self.is_overdue = True
        return True

    def close(self) -> None:
        """Close all connections."""
        for key in list(self._selector.get_map().values()):
            if key.data is not None:
                key.data.connection.close()
        self._selector.close()
        self._listener.socket.close()

    def _stages(self) -> set[Stage]:
        """A rank whose connection ends without a report counts as running: its script may have called ``exec``."""
        return {each.stage for each in self._ranks if not (each.has_exited and self._is_gone(each))}

    def _is_gone(self, rank: _Rank) -> bool:
        return rank.stage is not Stage.ABORTING and rank.stage is not Stage.RUNNING

    def _is_timed(self, stages: set[Stage]) -> bool:
        if Stage.ABORTING in stages:
            return True
        has_end = any(each.stage in (Stage.CLOSING, Stage.ENDED) for each in self._ranks)
        return has_end and len(self._ranks) >= self._num_ranks and stages.isdisjoint((Stage.RUNNING, Stage.SAVING))

    def _interrupt(self) -> None:
        self._say(
            f"all workers have left the job, but it did not close within {self._limit_s:g} s ({TIMEOUT_VARIABLE}):"
            f" {self._remaining()}; the scripts go on without waiting for that"
        )
        self._has_interrupted = True
        self._waited_s = 0.0
        for rank in self._ranks:
            if rank.stage is Stage.CLOSING:
                with contextlib.suppress(OSError):
                    rank.connection.send(GIVE_UP)

    def _remaining(self) -> str:
        left = sorted((each for each in self._ranks if not each.has_exited), key=lambda each: each.number)
        groups = {place: [each for each in left if each.stage is stage] for stage, place in _PLACES.items()}
        sentences = [f"{_names(ranks)} {place}" for place, ranks in groups.items() if ranks]
        return "; ".join(sentences) or "all ranks have exited, but the launcher has not"

    def _accept(self) -> None:
        try:
            connection = self._listener.socket.accept()[0]
        except (BlockingIOError, ConnectionError):
            return
        except OSError as error:
            self._say(f"cannot watch the end of the job: {error.strerror}; raise ulimit -n")
            self._selector.unregister(self._listener.socket)
            self._listener.socket.close()
            return
        self._selector.register(connection, selectors.EVENT_READ, _Rank(connection))
        with contextlib.suppress(OSError):
            connection.send(self._listener.greeting)

    def _read(self, rank: _Rank) -> None:
        with contextlib.suppress(OSError, ValueError):  # the network has failed, or this is no rank
            data = rank.connection.recv(MAX_LINE_BYTES)
            rank.has_exited = not data
            *lines, rank.unread = (rank.unread + data).split(b"\n")
            for line in lines:
                self._take(rank, line)
            if data and len(rank.unread) < MAX_LINE_BYTES:
                return
        self._selector.unregister(rank.connection)
        rank.connection.close()

    def _take(self, rank: _Rank, line: bytes) -> None:
        if rank.number >= 0:
            stage, code = line.decode().split()
            rank.stage = Stage(stage)
            rank.has_served |= rank.stage is Stage.SERVING
            self.code = self.code or int(code)
            return
        number, host = self._listener.identify(line)
        rank.number = int(number)
        rank.host = host
        self._ranks.append(rank)


def _names(ranks: Sequence[_Rank]) -> str:
    """Such as ``ranks 1 on a, 2 on b are``."""
    named = ", ".join(f"{each.number} on {each.host}" for each in ranks[:_MAX_NAMED])
    more = f" and {len(ranks) - _MAX_NAMED} more" if len(ranks) > _MAX_NAMED else ""
    return f"rank {named} is" if len(ranks) == 1 else f"ranks {named}{more} are"
