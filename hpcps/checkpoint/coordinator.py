"""The checkpoints of a job, on the first server: when one begins, and when it is whole."""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from hpcps.checkpoint.directory import Checkpoints, index_of, read_checkpoint
from hpcps.checkpoint.hdf5_file import FileFacts
from hpcps.checkpoint.messages import Recover, Saved, Whole, Written
from hpcps.checkpoint.stop_file import StopFile
from hpcps.coordinator.state_machine import Position
from hpcps.core.plan import Route, TensorSpec
from hpcps.errors import HpcpsError, StorageError
from hpcps.protocol.plan_wire import to_json

__all__ = ["CheckpointCoordinator", "goes_on"]

logger = logging.getLogger(__name__)

_SPARE_S, _SPARE = 60.0, 0.1
"""Seconds before the time limit in which a job saves itself, for a short one this part of the limit."""
_SOONER = 8
"""So much sooner than else the next one begins, if some worker did not come to the last."""
_COPY_S, _COPY_REST = 2.0, 5.0
"""Shortest time between two copies in memory, and as many times what the last one took."""
_LOOK_S = 1.0
"""Seconds between two looks for that file."""


@dataclass(slots=True)
class _Save:
    """A checkpoint that is under way.

    Args:
        place: where servers write, a folder or the name of a copy.
        position: where the job stands.
        route: where shards are.
        awaited: workers wait for its name.
        began_s: when it began.
    """

    place: str
    position: Position
    route: Route
    awaited: bool
    began_s: float
    written: dict[int, Written] = field(default_factory=dict)
    """By server, its own file."""
    copies: int = 0
    """Files that other hosts have too."""
    problem: str = ""
    """Why a file could not be written."""

    @property
    def is_copy(self) -> bool:
        """It stays in memory."""
        return not Path(self.place).is_absolute()


def goes_on(folder: str, *, who: str = "the same command", copied: bool = False) -> str:
    """From where a job that is lost can go on, as its user is told.

    Args:
        folder: where it is saved; empty: nowhere.
        who: goes on.
        copied: hosts may have newer copies in their memory.
    """
    with contextlib.suppress(OSError):  # the folder may be lost as well
        for path in Checkpoints(Path(folder)).newest_first() if folder else ():
            with contextlib.suppress(HpcpsError):
                read_checkpoint(path)
                newer = ", or from a newer copy in the memory of its hosts" if copied else ""
                return f"{who} goes on from {path}{newer}"
    if folder and copied:
        return f"there is no checkpoint in {folder} yet; {who} goes on from the copy in the memory of its hosts"
    if folder:
        return f"there is no checkpoint in {folder} yet, so what it learned is lost"
    return "it has no checkpoint, so what it learned is lost; see --checkpoint-dir"


class CheckpointCoordinator:
    """Asked by the coordination for its part.

    Args:
        num_workers: workers of the job.
        num_servers: its servers.
        num_copies: files that other hosts have of each copy in memory; None: there are no such copies.
        time_limit_s: seconds that the job may take; 0: as long as it needs.
        tell_servers: sends a message to every server, this one too.
        tell: told of what users want to know.
        clock: seconds, rising.
    """

    def __init__(
        self,
        *,
        num_workers: int,
        num_servers: int,
        num_copies: int | None,
        time_limit_s: float,
        send_to_servers: Callable[[Whole], None],
        tell: Callable[[str], None],
        clock: Callable[[], float],
    ) -> None:
        self._num_workers = num_workers
        self._num_servers = num_servers
        self._num_copies = num_copies
        self._send_to_servers = send_to_servers
        self._tell = tell
        self._clock = clock
        self._end_s = clock() + time_limit_s - min(_SPARE_S, _SPARE * time_limit_s) if time_limit_s else math.inf
        self._longest_s = 0.0
        """What the longest of the checkpoints took."""
        self._wish: Recover | None = None
        self._folder = Checkpoints(Path())
        self._stop = StopFile(Path())
        self._save: _Save | None = None
        self._saved: Saved | None = None
        """What became of the last one that workers wait for, until somebody asks."""
        self.problem = ""
        """Why the last one could not be written; empty: it could, or is under way."""
        self._due, self._due_s = 0, 0.0
        """Global batches and time at which the next one begins."""
        self._copy_due_s = clock() + _COPY_S if num_copies is not None else math.inf
        self._copied = 0
        """Global batches that the newest copy in memory holds."""
        self._newest, self._newest_path = 0, ""
        """Global batches that the newest whole one holds, and its folder."""
        self._looked_s = 0.0
        self._asked_s, self._gap_s = math.inf, 0.0
        """When a worker last came to where all may be saved, and the longest time between two such moments."""
        self._finishing = ThreadPoolExecutor(1, "hpcps-checkpoints")
        self._finish: Future[Path] | None = None
        self._tensors: tuple[TensorSpec, ...] = ()
        self._rules: list[str] = []
        self._tables: list[list[str | int]] = []
        self.wants_end = False
        """The job is to save itself and end."""

    @property
    def folder(self) -> str:
        """Where the job is saved; empty: nowhere."""
        return str(self._folder.folder) if self._wish is not None else ""

    @property
    def busy(self) -> bool:
        """True while a checkpoint is under way."""
        return self._save is not None

    @property
    def place(self) -> str:
        """Folder of the one that is under way."""
        return self._save.place if self._save is not None else ""

    def open(self, tensors: Sequence[TensorSpec], rules: Sequence[str], tables: Sequence[list[str | int]]) -> None:
        """The plan is known, and rows and width of embedding tables."""
        self._tensors, self._rules, self._tables = tuple(tensors), list(rules), list(tables)

    def start(self, wish: Recover, folder: Checkpoints) -> None:
        """Save the job from now on."""
        self._wish, self._folder = wish, folder
        self._plan(self._newest)
        self._stop = StopFile(folder.folder)
        self._stop.poll()  # one that is there was meant for an earlier attempt

    def resume_from(self, position: Position, path: str) -> None:
        """The job goes on from a checkpoint: nothing is new until it has trained."""
        self._newest, self._newest_path = position["num_batches"], path
        self._plan(self._newest)

    def find(self, num_batches: int) -> str:
        """The whole checkpoint of a job that has trained on so many global batches; empty: there is none."""
        return self._newest_path if num_batches == self._newest else ""

    def close(self) -> None:
        """Wait for the checkpoint that gets its name, and release the folder."""
        self._finishing.shutdown(cancel_futures=True)
        self._folder.unlock()

    def look_for_stop(self, ahead: int) -> str:
        """Why the job is to end: its time is over, or a user made a file ``stop`` in the folder; empty: it is not.

        Args:
            ahead: steps before the one where it could be saved.
        """
        now_s = self._clock()
        self._gap_s, self._asked_s = max(self._gap_s, now_s - self._asked_s), now_s
        if self._wish is None or now_s < self._looked_s + _LOOK_S:
            return ""
        if now_s >= self._end_s - 2 * self._longest_s - (1 + ahead) * self._gap_s:
            self._end_s = math.inf
            return "the time limit is near"
        self._looked_s = now_s
        return f"{self._stop.path} is there" if self._stop.poll() else ""

    def due(self, num_batches: int) -> bool:
        """True if it is time for another one, after so many global batches."""
        if self._wish is None or self._save is not None:
            return False
        copy_is_due = self._clock() >= self._copy_due_s and num_batches not in (self._newest, self._copied)
        return self.wants_end or copy_is_due or self._is_due(num_batches)

    def _is_due(self, num_batches: int) -> bool:
        """True if it is time for one on the disk."""
        assert self._wish is not None
        comes = num_batches >= self._due if self._wish.every_steps else self._clock() >= self._due_s
        return comes and num_batches != self._newest

    def begin(self, position: Position, route: Route, *, awaited: bool) -> str:
        """Begin one. Returns the folder that all write to, or nothing if there can be none, or nothing is new."""
        number = position["num_batches"]
        if self._wish is None or self._save is not None or (number == self._newest and not self.wants_end):
            return ""
        if not awaited and not self._is_due(number):
            place = self._folder.name(number)
        else:
            try:
                place = str(self._folder.place(number))
            except OSError as error:
                self._fail(f"{error.strerror or error}")
                return ""
            self._plan(number)
        self._save, self.problem = _Save(place, position, route, awaited, self._clock()), ""
        return place

    def on_written(self, message: Written) -> None:
        """A server's file is written, or will not be."""
        save = self._save
        if save is None or message.place != save.place:
            return
        save.problem = save.problem or message.problem
        if message.of == message.server:
            save.written[message.server] = message
        else:
            save.copies += 1
        if len(save.written) < self._num_servers:
            return
        if save.problem and save.is_copy:
            self._tell(f"cannot keep copies in the memory of hosts: {save.problem}; from now on there are none")
        elif save.problem:
            self._fail(save.problem)
        if save.problem or not all(each.name for each in save.written.values()):  # some worker was elsewhere
            self._end(save, "")
            return
        if save.is_copy and save.copies < (self._num_copies or 0):
            return
        files = [
            FileFacts(name=each.name, num_bytes=each.num_bytes, checksum=each.checksum)
            for _, each in sorted(save.written.items())
        ]
        about = {
            **save.position,
            "route": to_json(save.route),
            "tensors": to_json(self._tensors),
            "rules": self._rules,
            "tables": self._tables,
            "num_workers": self._num_workers,
        }
        number = save.position["num_batches"]
        if save.is_copy:
            self._end(save, save.place)
            self._copied = number
            self._send_to_servers(Whole(place=save.place, index=index_of(files, about)))
        else:
            self._finish = self._finishing.submit(self._folder.finish, Path(save.place), number, files, about)

    def look(self) -> Saved | None:
        """See whether the one under way has its name; returns that of one that workers wait for, once."""
        save, finish = self._save, self._finish
        if save is not None and finish is not None and finish.done():
            self._finish = None
            error = finish.exception()
            if isinstance(error, OSError | StorageError):
                self._fail(str(error))
                self._end(save, "")
            else:
                self._longest_s = max(self._longest_s, self._clock() - save.began_s)
                self._newest, self._newest_path = save.position["num_batches"], str(finish.result())
                if self._num_copies is not None:
                    self._drop_copies()
                logger.info("checkpoint: %s", self._newest_path)
                self._end(save, self._newest_path)
        saved, self._saved = self._saved, None
        return saved

    def _end(self, save: _Save, path: str) -> None:
        if save.is_copy:
            now_s = self._clock()
            self._copy_due_s = math.inf if save.problem else now_s + max(_COPY_S, _COPY_REST * (now_s - save.began_s))
            if save.problem:
                self._drop_copies()
        elif not path:
            self._folder.give_up(Path(save.place))
            if not self.problem:
                self._plan(save.position["num_batches"], sooner=_SOONER)
        self._save = None
        if save.awaited:
            self._saved = Saved(place=str(save.place), path=path, problem=self.problem)
            self.wants_end = self.wants_end and not path

    def _drop_copies(self) -> None:
        """None in memory is of use any more."""
        self._send_to_servers(Whole(place="", index=""))

    def _plan(self, num_batches: int, *, sooner: int = 1) -> None:
        """The next one begins after the time between two, or sooner."""
        assert self._wish is not None
        self._due = num_batches + -(-self._wish.every_steps // sooner)
        self._due_s = self._clock() + self._wish.every_s / sooner

    def _fail(self, why: str) -> None:
        self.problem = why
        then = "the job ends without it" if self.wants_end else "training goes on, the next one may do"
        self._tell(f"cannot write a checkpoint to {self._folder.folder}: {why}; {then}")
