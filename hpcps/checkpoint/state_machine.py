"""The state machine of a job's checkpoints: events in, actions out. It reads no clock and does no I/O.

Resume, from the newest checkpoint that all servers can read:

    OFF ─▶ OPENING ─▶ (GATHERING) ─▶ SELECTING ─▶ LOADING ─▶ APPLYING ─▶ IDLE
                                       │  ▲─damaged─┘                     ▲
                                       └────── none left, or refused ─────┘

Save, at a safe point, where all workers are between two steps:

    IDLE ─▶ ALLOCATING ─▶ WRITING ─▶ COMMITTING ─▶ IDLE
                             └── in memory, skipped or failed ─▶ IDLE

`checkpoint.coordinator` runs it on the first server; `checkpoint.writer` shows what happens during WRITING.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from hpcps.checkpoint import actions as do
from hpcps.checkpoint.actions import Action
from hpcps.checkpoint.messages import (
    CommitReplica,
    FileWritten,
    GatherReplicas,
    LoadCheckpoint,
    LoadResult,
    ResumeRequest,
    ResumeResponse,
    SaveDecision,
    SaveResult,
    WorkerPaused,
)
from hpcps.checkpoint.schedule import Schedule
from hpcps.coordinator.position import Position
from hpcps.protocol.control_base import ControlMessage

__all__ = ["CheckpointStateMachine", "Phase", "SafePoint"]

_NO_SAVE = SaveDecision(path="")
_DROP_REPLICAS = do.SendToServers(CommitReplica(location="", index=""))


class Phase(enum.Enum):
    """What the state machine waits for."""

    OFF = "a resume request from every worker"
    OPENING = "the lock of the directory"
    GATHERING = "the servers to copy in-memory checkpoints to the directory"
    SELECTING = "a checkpoint that fits the job"
    LOADING = "the servers to read their shards"
    APPLYING = "the servers to apply what they read"
    IDLE = "a safe point at which a checkpoint is due"
    ALLOCATING = "the location of the new checkpoint"
    WRITING = "the servers' files"
    COMMITTING = "the index and the final name"


@dataclass(frozen=True, slots=True)
class SafePoint:
    """A point that all workers reach between two steps.

    Args:
        position: the job's position there.
        in_pass: loader and epoch, if it precedes a batch; None: it lies between two epochs of the script.
        is_final: it is the end of training.
    """

    position: Position
    in_pass: tuple[int, int] | None = None
    is_final: bool = False

    @property
    def num_batches(self) -> int:
        """Global batches trained before it."""
        return int(self.position["num_batches"])


@dataclass(slots=True, kw_only=True)
class _Save:
    """The checkpoint in progress."""

    point: SafePoint
    in_memory: bool
    awaited: bool
    """The workers wait for its result."""
    location: str = ""
    began_s: float = 0.0
    files: dict[int, FileWritten] = field(default_factory=dict)
    """Each server's own file."""
    num_replicas: int = 0
    absent: set[int] = field(default_factory=set)
    """Workers on whose behalf the servers were told not to wait."""
    problem: str = ""


class CheckpointStateMachine:
    """Decides which checkpoint a job resumes from, when it saves the next one, and when it stops.

    Args:
        workers: world ranks of the workers.
        num_servers: number of servers.
        num_replicas: replica files on other hosts per in-memory checkpoint; None: no in-memory checkpoints.
        time_limit_s: time that the job may run from ``now_s``; 0: unlimited.
        now_s: monotonic time.

    Attributes:
        phase: the current phase.
        directory: the checkpoint directory; empty until it is locked.
        decision: the outcome of the last safe point, valid once its actions have been executed.
    """

    def __init__(
        self, workers: Sequence[int], *, num_servers: int, num_replicas: int | None, time_limit_s: float, now_s: float
    ) -> None:
        self._workers = tuple(workers)
        self._num_servers = num_servers
        self._num_replicas = num_replicas
        self._schedule = Schedule(time_limit_s=time_limit_s, replicates=num_replicas is not None, now_s=now_s)
        self.phase = Phase.OFF
        self.directory = ""
        self.decision = _NO_SAVE
        self._requested: dict[int, ResumeRequest] = {}
        self._candidates: list[Path] = []
        """Checkpoints that have not been ruled out; the first one is being tried."""
        self._candidate_batches = 0
        self._load_results: dict[int, LoadResult] = {}
        self._newest_batches, self._newest_path = 0, ""
        """The newest checkpoint on disk."""
        self._replica_batches = 0
        self._save: _Save | None = None
        self._saved_pass: tuple[int, int] | None = None
        """Loader and epoch of the last batch that a checkpoint preceded."""
        self._problem = ""
        """Why the last checkpoint failed; empty: it succeeded or is in progress."""
        self._result: SaveResult | None = None
        """The result of an awaited checkpoint, until the next poll sends it."""
        self._stopping = False
        self._finished: set[int] = set()
        """Workers that have ended training and wait for the final checkpoint."""
        self._epoch_decisions: dict[int, SaveDecision] = {}
        """By index of the query that all workers make between two epochs."""

    @property
    def saving(self) -> bool:
        """True while a checkpoint is in progress."""
        return self._save is not None

    @property
    def final_save_is_due(self) -> bool:
        """True once all workers have ended training and the previous checkpoint is complete."""
        return len(self._finished) == len(self._workers) and self._save is None

    # --- resume ------------------------------------------------------------------------------------

    def on_resume_request(self, message: ResumeRequest) -> list[Action]:
        """A worker asks to resume; the last one starts the procedure, in the directory that the first worker names."""
        self._requested[message.rank] = message
        if len(self._requested) < len(self._workers):
            return []
        message = self._requested[self._workers[0]]
        self._requested.clear()
        self._schedule.set_interval(every_steps=message.every_steps, every_s=message.every_s)
        self.phase = Phase.OPENING
        return [do.OpenDirectory(message.directory, message.keep)]

    def on_opened(self, directory: str, *, memory_dir: str, now_s: float) -> list[Action]:
        """The directory is locked. ``memory_dir`` names the job's in-memory checkpoints; empty: it has none."""
        self.directory = directory
        self._schedule.restart(self._newest_batches, now_s)
        if memory_dir:
            self.phase = Phase.GATHERING
            return [do.SendToServers(GatherReplicas(memory_dir=memory_dir, directory=directory))]
        self.phase = Phase.SELECTING
        return [do.ListCheckpoints(adopt_replicas=False)]

    def on_listed(self, newest_first: Sequence[Path]) -> list[Action]:
        """These are the checkpoints in the directory."""
        self._candidates = list(newest_first)
        return self._try_candidate()

    def on_inspected(self, num_batches: int) -> list[Action]:
        """The candidate fits the job, and was saved after this many global batches."""
        self.phase = Phase.LOADING
        self._candidate_batches = num_batches
        return [do.SendToServers(LoadCheckpoint(path=str(self._candidates[0])))]

    def on_load_result(self, message: LoadResult, *, now_s: float) -> list[Action]:
        """A server has gathered, read or applied; the last one advances the phase."""
        self._load_results[message.server] = message
        if len(self._load_results) < self._num_servers:
            return []
        problem = next((each.problem for each in self._load_results.values() if each.problem), "")
        self._load_results = {}
        if self.phase is Phase.GATHERING:
            self.phase = Phase.SELECTING
            warning = do.Warn(f"cannot use a host's in-memory checkpoints: {problem}; using the newest one on disk")
            return [*([warning] if problem else []), do.ListCheckpoints(adopt_replicas=True)]
        if problem:
            return self.on_unreadable(problem)
        path = self._candidates[0]
        if self.phase is Phase.LOADING:
            self.phase = Phase.APPLYING
            return [do.SendToServers(LoadCheckpoint(path=str(path), apply=True))]
        self.phase = Phase.IDLE
        self._newest_batches = self._candidate_batches
        self._newest_path = str(path)
        self._schedule.restart(self._newest_batches, now_s)
        return [do.Resume(path)]

    def on_unreadable(self, problem: str) -> list[Action]:
        """Some server cannot read the candidate."""
        self.phase = Phase.SELECTING
        return [do.Verify(self._candidates[0], problem)]

    def on_verified(self, problem: str, *, is_damaged: bool) -> list[Action]:
        """A damaged candidate is set aside. One that may be intact is never skipped: the job refuses to start."""
        path = self._candidates.pop(0)
        if not is_damaged:
            return self.on_refused(
                f"cannot resume from {path}: {problem}; make it readable on the hosts of all servers, or move it away"
                " to resume from the previous checkpoint"
            )
        return [do.Warn(f"{problem}; trying the previous checkpoint"), do.MarkDamaged(path), *self._try_candidate()]

    def on_refused(self, refusal: str) -> list[Action]:
        """The job cannot resume; the workers raise this text."""
        self.phase = Phase.IDLE if self.directory else Phase.OFF
        return self._to_workers(
            ResumeResponse(path="", refusal=refusal, epochs=[], num_repeated=[], first_loader=0, script_state=b"")
        )

    def _try_candidate(self) -> list[Action]:
        if self._candidates:
            return [do.Inspect(self._candidates[0])]
        return [do.SendToServers(LoadCheckpoint(path="")), *self.on_refused("")]  # no refusal: start from scratch

    # --- stop --------------------------------------------------------------------------------------

    def on_stop_request(self, reason: str) -> list[Action]:
        """The job is to save at the next safe point and exit."""
        if self._stopping:
            return []
        self._stopping = True
        return [do.Warn(f"{reason}: saving a checkpoint before the next batch, then exiting; Ctrl-C again exits now")]

    def on_approach(self, steps_ahead: int, *, now_s: float) -> list[Action]:
        """A safe point is this many steps ahead: check whether the job has to stop there."""
        self._schedule.note_safe_point(now_s)
        if self.phase is Phase.OFF or not self._schedule.stop_check_is_due(now_s):
            return []
        if self._schedule.take_deadline(steps_ahead, now_s):
            return self.on_stop_request("the time limit is near")
        self._schedule.note_stop_poll(now_s)
        return [do.PollStopFile()]

    # --- save --------------------------------------------------------------------------------------

    def on_safe_point(self, point: SafePoint, *, migrating: bool, now_s: float) -> list[Action]:
        """Decide whether the workers save at a safe point; they never do while a shard is migrating."""
        self.decision = _NO_SAVE
        if point.is_final:
            self._finished.clear()
        if migrating or self.phase is not Phase.IDLE:
            return []
        number = point.num_batches
        awaited = point.is_final or self._stopping
        if number == self._newest_batches:
            if not self._stopping:
                return []
            if self._newest_path and not point.is_final:
                return self._stop_without_save(self._newest_path)
        on_disk = awaited or self._schedule.disk_is_due(number, now_s)
        if not on_disk and (number == self._replica_batches or not self._schedule.replica_is_due(now_s)):
            return []
        self.phase = Phase.ALLOCATING
        self._save = _Save(point=point, in_memory=not on_disk, awaited=awaited)
        return [do.Allocate(number, in_memory=not on_disk)]

    def on_allocated(self, location: str, *, problem: str = "", now_s: float) -> list[Action]:
        """The new checkpoint has a location, or its directory could not be created."""
        save = self._save
        assert save is not None
        stops = self._stopping and not save.point.is_final
        if problem:
            self.phase = Phase.IDLE
            self._save = None
            return [self._fail(problem), *(self._stop_without_save("") if stops else [])]
        if not save.in_memory:
            self._schedule.restart(save.point.num_batches, now_s)
        save.location = location
        save.began_s = now_s
        self.phase = Phase.WRITING
        self._problem = ""
        self.decision = SaveDecision(path=location, exits=stops)
        self._saved_pass = save.point.in_pass or self._saved_pass
        return []

    def has_decided(self, query: int) -> bool:
        """True if another worker has already made this query between two epochs."""
        return query in self._epoch_decisions

    def on_epoch_query(self, rank: int, query: int) -> list[Action]:
        """A worker is between two epochs. The safe point that the first worker offered decides for all."""
        return [do.SendToWorker(rank, self._epoch_decisions.setdefault(query, self.decision))]

    def on_pass_left(self, in_pass: tuple[int, int], ranks: Sequence[int]) -> list[Action]:
        """These workers will not reach the remaining batches of a loader's epoch."""
        return self.on_absent(ranks) if in_pass == self._saved_pass else []

    def on_training_ended(self, rank: int) -> list[Action]:
        """A worker waits for the final checkpoint, so it will not reach an earlier safe point."""
        self._finished.add(rank)
        return self.on_absent([rank])

    def on_absent(self, ranks: Sequence[int]) -> list[Action]:
        """The servers must not wait for these workers. They ignore this for a worker that has already paused."""
        save = self._save
        if save is None:
            return []
        new = [rank for rank in ranks if rank not in save.absent]
        save.absent.update(new)
        return [do.SendToServers(WorkerPaused(rank=rank, location=save.location, skips=True, body=b"")) for rank in new]

    def on_file_written(self, message: FileWritten, *, now_s: float) -> list[Action]:
        """A server has written, skipped or failed to write a file."""
        save = self._save
        if save is None or message.location != save.location:
            return []
        save.problem = save.problem or message.problem
        if message.owner == message.server:
            save.files[message.server] = message
        else:
            save.num_replicas += 1
        if len(save.files) < self._num_servers:
            return []
        if save.problem and save.in_memory:
            warning = do.Warn(f"cannot keep in-memory checkpoints: {save.problem}; they are disabled from now on")
            return [warning, *self._end(save, "", now_s)]
        if save.problem:
            return [self._fail(save.problem), *self._end(save, "", now_s)]
        if not all(each.name for each in save.files.values()):  # skipped: some worker was not at the safe point
            return self._end(save, "", now_s)
        if save.in_memory and save.num_replicas < (self._num_replicas or 0):
            return []
        files = tuple(each for _, each in sorted(save.files.items()))
        commit = do.Commit(save.location, save.point.position, files, save.in_memory)
        if save.in_memory:
            self._replica_batches = save.point.num_batches
            return [*self._end(save, save.location, now_s), commit]
        self.phase = Phase.COMMITTING
        return [commit]

    def on_committed(self, path: str, *, problem: str = "", now_s: float) -> list[Action]:
        """The checkpoint on disk has its final path, or could not be committed."""
        save = self._save
        assert save is not None
        if not path:
            return [self._fail(problem), *self._end(save, "", now_s)]
        self._schedule.note_save(now_s - save.began_s)
        self._newest_batches = save.point.num_batches
        self._newest_path = path
        return [*([_DROP_REPLICAS] if self._num_replicas is not None else []), *self._end(save, path, now_s)]

    def on_poll(self) -> list[Action]:
        """The server has handled its queued messages: send the result that the workers wait for, if there is one."""
        result = self._result
        self._result = None
        return self._to_workers(result) if result is not None else []

    def _stop_without_save(self, path: str) -> list[Action]:
        self.decision = SaveDecision(path="", exits=True)
        return self._to_workers(SaveResult(location="", path=path, problem=self._problem))

    def _end(self, save: _Save, path: str, now_s: float) -> list[Action]:
        """Return to IDLE; an empty path means that the checkpoint was skipped or failed."""
        self.phase = Phase.IDLE
        self._save = None
        if save.awaited:
            self._result = SaveResult(location=save.location, path=path, problem=self._problem)
            self._stopping = self._stopping and not path
        if save.in_memory:
            self._schedule.note_replica(now_s - save.began_s, now_s, failed=bool(save.problem))
            return [_DROP_REPLICAS] if save.problem else []
        if path:
            return []
        if not self._problem:
            self._schedule.restart(save.point.num_batches, now_s, retry=True)
        return [do.Discard(save.location)]

    def _fail(self, problem: str) -> Action:
        self._problem = problem
        then = "the job exits without it" if self._stopping else "training continues, and the next one may succeed"
        return do.Warn(f"cannot write a checkpoint to {self.directory}: {problem}; {then}")

    def _to_workers(self, message: ControlMessage) -> list[Action]:
        return [do.SendToWorker(rank, message) for rank in self._workers]
