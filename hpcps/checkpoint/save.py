"""Saves checkpoints, on the first server: decides when, and then runs `Saver._write`.

A checkpoint begins at a *safe point*, where all workers are between two steps: before a batch, before an epoch of the
script, or at the end of training. ``feature.py`` shows what workers and servers do until their files are written.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from hpcps.checkpoint.directory import CheckpointDirectory, StopFile, encode_index, mark_closed, read_checkpoint
from hpcps.checkpoint.messages import (
    CommitReplica,
    FileWritten,
    JobClosed,
    ResumeRequest,
    SaveDecision,
    SaveQuery,
    SaveResult,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.resume import JobDescription
from hpcps.checkpoint.schedule import Schedule
from hpcps.coordinator.position import CheckpointHook, Position
from hpcps.coordinator.service import CoordinatorService
from hpcps.errors import StorageError
from hpcps.files.hdf5_file import FileInfo
from hpcps.protocol.control_base import ControlMessage
from hpcps.server.context import Handlers

__all__ = ["Saver"]

logger = logging.getLogger(__name__)

_NO_SAVE = SaveDecision(path="")
_DROP_REPLICAS = CommitReplica(location="", index="")


@dataclass(slots=True, kw_only=True)
class _Save:
    """A checkpoint in progress.

    Args:
        position: the job's position at its safe point.
        in_pass: loader and epoch, if that precedes a batch.
        is_final: it is the end of training.
        exits: the job exits once it is written.
        in_memory: it stays in the hosts' memory.
        best: ``checkpoint.keep_best`` and its value, if no earlier checkpoint is as good.
        location: where the servers write it.
        reports: their reports so far.
        absent: the workers for which they were told not to wait.
    """

    position: Position
    in_pass: tuple[int, int] | None = None
    is_final: bool = False
    exits: bool = False
    in_memory: bool = False
    best: tuple[str, float] | None = None
    location: str = ""
    reports: list[FileWritten] = field(default_factory=list)
    absent: set[int] = field(default_factory=set)

    @property
    def number(self) -> int:
        """Global batches trained before it."""
        return int(self.position["num_batches"])


class Saver(CheckpointHook):
    """The coordinator's hook for checkpoints. It saves nothing before `start`.

    Args:
        service: the job's coordinator.
        job: what the index of each checkpoint says about the job.
        handlers: the server's message handlers.
        num_replicas: replica files on other hosts per in-memory checkpoint.
    """

    def __init__(
        self, service: CoordinatorService, job: JobDescription, handlers: Handlers, *, num_replicas: int
    ) -> None:
        config = job.config.checkpoint
        self._service = service
        self._job = job
        self._num_replicas = num_replicas
        self._schedule = Schedule(
            time_limit_s=config.time_limit_s, replicates=config.replicas > 0, now_s=time.monotonic()
        )
        self._executor = ThreadPoolExecutor(1, "hpcps-checkpoints")
        self._current: tuple[_Save, Iterator[None]] | None = None
        """The checkpoint in progress, and its procedure."""
        self._stopping = False
        self._ended: dict[int, SaveQuery] = {}
        """By rank, the workers that wait for the final checkpoint."""
        self._decisions: dict[int, SaveDecision] = {}
        """By the index of a query between two epochs. The first worker to make it decides for all."""
        self._deferred: list[SaveQuery] = []
        """Queries that wait for a migration or another checkpoint, because the best epoch must not be skipped."""
        handlers.on_control(SaveQuery, self._on_query)
        handlers.on_control(FileWritten, self._on_file_written)
        handlers.on_control(StopRequest, lambda message: self._stop(message.reason))
        handlers.on_control(JobClosed, lambda _: self._mark_closed())

    def start(self, request: ResumeRequest, directory: CheckpointDirectory, newest: Path | None) -> None:
        """Save to a locked directory from now on. The job has resumed from ``newest``, if there is one."""
        state = self._service.state
        self._directory = directory
        self._stop_file = StopFile(directory.path)
        self._newest = state.num_batches if newest else 0, newest
        """The number and the path of the newest checkpoint on disk."""
        best = directory.find_best()
        self._best: tuple[str, float] = read_checkpoint(best).metadata["best"] if best else ("", 0.0)
        self._schedule.set_interval(every_steps=request.every_steps, every_s=request.every_s)
        self._schedule.restart(self._newest[0], time.monotonic())
        state.checkpoint_hook = self

    def close(self) -> None:
        """Wait for a running commit."""
        self._executor.shutdown()

    # --- when ------------------------------------------------------------------------------------------

    @property
    def saving(self) -> bool:
        """True while a checkpoint is in progress."""
        return self._current is not None

    def _stop(self, reason: str) -> None:
        """Save at the next safe point, and then exit."""
        if not self._stopping:
            self._stopping = True
            logger.warning(
                "%s: saving a checkpoint before the next batch, then exiting; Ctrl-C again exits now", reason
            )

    def before_batch(self, position: Position, in_pass: tuple[int, int], steps_ahead: int) -> tuple[str, bool]:
        """Offer a safe point before a batch."""
        decision = self._offer(_Save(position=position, in_pass=in_pass), steps_ahead)
        return decision.path, decision.exits

    def limit_plan(self, num_batches: int, length: int) -> int:
        """End a plan at the next checkpoint. A single process advances the one in progress only between two plans."""
        return 1 if self.saving or self._stopping else self._schedule.limit_batches(num_batches, length)

    def poll(self) -> None:
        """Advance the checkpoint in progress, and begin the final one once all workers wait for it."""
        if self._current is not None and next(self._current[1], "done"):
            self._current = None
        service = self._service
        deferred, self._deferred = self._deferred, []
        for query in deferred:
            self._on_query(query)
        if len(self._ended) == len(service.roles.workers) and service.is_quiescent:
            query = self._ended.popitem()[1]
            best = self._new_best(query)
            self._to_workers(self._begin(_Save(position=service.state.position(), is_final=True, best=best)))
            self._schedule.is_outdated = query.in_epoch
            self._ended.clear()
            if query.keep_best not in ("", (best or self._best)[0]):
                text = "no checkpoint is the best by %s: log that value after the last step of an epoch of job.epochs"
                logger.warning(text, query.keep_best)

    def _new_best(self, query: SaveQuery) -> tuple[str, float] | None:
        """The query's criterion and score, unless a checkpoint is as good by the same criterion."""
        if query.score is None:
            return None
        criterion, score = self._best
        is_better = query.score < score if criterion.startswith("min:") else query.score > score
        return (query.keep_best, query.score) if is_better or criterion != query.keep_best else None

    def _on_query(self, query: SaveQuery) -> None:
        state = self._service.state
        if query.is_final:
            state.on_epoch(query.num_steps)
            self._ended[query.rank] = query
            self._excuse([query.rank])
            return
        if query.index not in self._decisions:
            if (best := self._new_best(query)) and not self._service.is_quiescent:
                self._deferred.append(query)
                return
            state.on_epoch(query.num_steps)
            self._decisions[query.index] = self._offer(_Save(position=state.position(), best=best), 0)
        self._service.send_to_worker(query.rank, self._decisions[query.index])

    def _offer(self, save: _Save, steps_ahead: int) -> SaveDecision:
        """Decide whether the workers save at a safe point that is so many steps ahead."""
        schedule = self._schedule
        now_s = time.monotonic()
        schedule.note_safe_point(now_s)
        if schedule.take_stop_check(now_s):
            if schedule.take_deadline(steps_ahead, now_s):
                self._stop("the time limit is near")
            elif self._stop_file.poll():
                self._stop(f"found {self._stop_file.path}")
        if not self._service.is_quiescent:
            return _NO_SAVE
        number, newest = self._newest
        is_saved = save.number == number and not (schedule.is_outdated or save.best)
        if self._stopping and is_saved and newest is not None:
            self._to_workers(SaveResult(location="", path=str(newest)))
            return SaveDecision(path="", exits=True)
        save.exits = self._stopping
        if save.exits or save.best or (not is_saved and schedule.disk_is_due(save.number, now_s)):
            return self._begin(save)
        save.in_memory = True
        return self._begin(save) if not is_saved and schedule.replica_is_due(save.number, now_s) else _NO_SAVE

    # --- how -------------------------------------------------------------------------------------------

    def _begin(self, save: _Save) -> SaveDecision:
        """Give a checkpoint its location, and return what the workers must do."""
        directory = self._directory
        if save.in_memory:
            save.location = directory.partial_name(save.number)
        else:
            self._schedule.restart(save.number, time.monotonic())
            try:
                save.location = str(directory.create_partial(save.number))
            except OSError as error:
                self._report(save, problem=error.strerror or str(error))
                return SaveDecision(path="", exits=save.exits)
        self._current = save, self._write(save, began_s=time.monotonic())
        return SaveDecision(path=save.location, exits=save.exits)

    def _write(self, save: _Save, *, began_s: float) -> Iterator[None]:
        """Complete a checkpoint that has begun. It yields while it waits, because the server must go on serving."""
        service = self._service
        while len(own := [each for each in save.reports if each.owner == each.server]) < len(service.roles.servers):
            yield
        own.sort(key=lambda each: each.server)
        is_complete = all(each.name for each in own)  # else a write has failed, or a worker has missed the safe point
        while is_complete and save.in_memory and len(save.reports) < len(own) + self._num_replicas:
            yield
        problem = next((each.problem for each in save.reports if each.problem), "")
        files = [FileInfo(name=each.name, num_bytes=each.num_bytes, checksum=each.checksum) for each in own]
        about = self._job.index_fields(save.position, service.route, is_finite=all(each.is_finite for each in own))
        if save.in_memory:
            self._schedule.note_replica(save.number, began_s, time.monotonic(), failed=bool(problem))
            if problem:
                logger.warning("cannot keep in-memory checkpoints: %s; they are disabled from now on", problem)
                service.send_to_servers(_DROP_REPLICAS)
            elif is_complete:
                service.send_to_servers(CommitReplica(location=save.location, index=encode_index(files, about)))
            return
        if is_complete:
            try:
                path = yield from self._commit(save, files, about)
                self._schedule.note_save(time.monotonic() - began_s)
                self._report(save, path=path)
                return
            except (OSError, StorageError) as error:
                problem = str(error)
        if not problem:
            self._schedule.restart(save.number, time.monotonic(), retry=True)
        self._directory.discard(Path(save.location))
        self._report(save, problem=problem)

    def _commit(self, save: _Save, files: Sequence[FileInfo], about: Position) -> Generator[None, None, str]:
        """Give a checkpoint on disk its index and its name. One that the job ends with is read back first."""
        place = Path(save.location)
        about = {**about, "best": save.best}
        commit = self._executor.submit(
            self._directory.commit, place, save.number, files, about, verifies=save.is_final or save.exits
        )
        while not commit.done():
            yield
        path = commit.result()
        logger.info("checkpoint: %s", path)
        self._newest = save.number, path
        self._best = save.best or self._best
        self._schedule.is_outdated = self._schedule.is_outdated and save.is_final
        self._stopping = self._stopping and not save.exits
        if self._job.config.checkpoint.replicas:
            self._service.send_to_servers(_DROP_REPLICAS)
        return str(path)

    def _report(self, save: _Save, *, path: str = "", problem: str = "") -> None:
        """Tell the workers that wait for a checkpoint how it has ended."""
        if save.is_final or save.exits:
            self._to_workers(SaveResult(location=save.location, path=path, problem=problem))
        elif problem:
            text = "cannot write a checkpoint to %s: %s; training continues, and the next one may succeed"
            logger.warning(text, self._directory.path, problem)

    def _on_file_written(self, message: FileWritten) -> None:
        if self._current is not None and self._current[0].location == message.location:
            self._current[0].reports.append(message)

    def _mark_closed(self) -> None:
        if (newest := self._newest[1]) is not None:
            with contextlib.suppress(OSError, StorageError):  # the model is safe without the mark
                mark_closed(newest)

    # --- workers that miss a safe point ----------------------------------------------------------------

    def on_pass_left(self, in_pass: tuple[int, int], ranks: Sequence[int]) -> None:
        """Keep the servers from waiting for workers that left an epoch early."""
        if self._current is not None and self._current[0].in_pass == in_pass:
            self._excuse(ranks)

    def on_worker_done(self, rank: int) -> None:
        """Keep the servers from waiting for a worker that has exited."""
        self._excuse([rank])

    def _excuse(self, ranks: Sequence[int]) -> None:
        """The servers skip the checkpoint in progress, unless these workers have already paused for it."""
        if self._current is not None:
            save = self._current[0]
            for rank in sorted(set(ranks) - save.absent):
                self._service.send_to_servers(WorkerPaused(rank=rank, location=save.location, skips=True, body=b""))
            save.absent.update(ranks)

    def _to_workers(self, message: ControlMessage) -> None:
        for rank in self._service.roles.workers:
            self._service.send_to_worker(rank, message)
