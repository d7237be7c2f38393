"""Runs `CheckpointStateMachine` on the first server: feeds it events and executes its actions. Makes no decisions."""

from __future__ import annotations

import contextlib
import logging
import stat
import sys
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from hpcps.checkpoint import actions as do
from hpcps.checkpoint.actions import Action
from hpcps.checkpoint.directory import CheckpointDirectory, encode_index, mark_damaged, read_checkpoint
from hpcps.checkpoint.index import JobDescription
from hpcps.checkpoint.messages import CommitReplica, FileWritten, LoadResult, ResumeRequest, SaveQuery, StopRequest
from hpcps.checkpoint.reader import CheckpointReader
from hpcps.checkpoint.restore import is_damaged, open_for_job, resume_responses
from hpcps.checkpoint.state_machine import CheckpointStateMachine, SafePoint
from hpcps.coordinator.position import CheckpointHook, Position
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.layout import Route
from hpcps.core.units import counted
from hpcps.errors import ConfigError, HpcpsError, StorageError
from hpcps.files.hdf5_file import FileInfo
from hpcps.server.feature import Handlers

__all__ = ["CheckpointCoordinator", "StopFile", "resume_hint"]

logger = logging.getLogger(__name__)


def resume_hint(folder: str, *, who: str = "the same command", copied: bool = False) -> str:
    """A sentence that tells the user what a failed job can resume from.

    Args:
        folder: the checkpoint directory; empty: there is none.
        who: the subject of "resumes".
        copied: the hosts may have newer in-memory checkpoints.
    """
    with contextlib.suppress(OSError):  # the directory may be lost as well
        for path in CheckpointDirectory(Path(folder)).newest_first() if folder else ():
            with contextlib.suppress(HpcpsError):
                read_checkpoint(path)
                newer = ", or from a newer in-memory checkpoint on its hosts" if copied else ""
                return f"{who} resumes from {path}{newer}"
    if folder and copied:
        return f"there is no checkpoint in {folder} yet; {who} resumes from the in-memory checkpoint on its hosts"
    if folder:
        return f"there is no checkpoint in {folder} yet, so its training progress is lost"
    return "it has no checkpoint, so its training progress is lost; see --checkpoint-dir"


class CheckpointCoordinator(CheckpointHook):
    """Connects the checkpoint state machine to the coordinator, the channel and the file system.

    Args:
        service: the job's coordinator.
        job: the job; replaced once its shard layout is known.
        num_replicas: replica files on other hosts per in-memory checkpoint.

    Attributes:
        reader: the checkpoint that is being resumed from, so that the first server need not read it twice.
    """

    def __init__(self, service: CoordinatorService, job: JobDescription, *, num_replicas: int) -> None:
        self._service = service
        self.job = job
        self._workers = service.roles.workers
        self._machine = CheckpointStateMachine(
            self._workers,
            num_servers=len(service.roles.servers),
            num_replicas=num_replicas if job.config.checkpoint.replicas else None,
            time_limit_s=job.config.checkpoint.time_limit_s,
            now_s=time.monotonic(),
        )
        self._directory = CheckpointDirectory(Path())
        self._stop_file = StopFile(Path())
        self._route: Route | None = None
        """The route when the current checkpoint began."""
        self._executor = ThreadPoolExecutor(1, "hpcps-checkpoints")
        self._commit: Future[Path] | None = None
        self.reader: CheckpointReader | None = None

    @property
    def directory(self) -> str:
        """The checkpoint directory; empty: there is none."""
        return self._machine.directory

    def register(self, handlers: Handlers) -> None:
        """Register the handlers of checkpoint messages to the coordinator."""
        machine = self._machine
        run = self._run
        handlers.on_control(ResumeRequest, lambda message: run(machine.on_resume_request(message)))
        handlers.on_control(LoadResult, lambda message: run(machine.on_load_result(message, now_s=time.monotonic())))
        handlers.on_control(FileWritten, lambda message: run(machine.on_file_written(message, now_s=time.monotonic())))
        handlers.on_control(StopRequest, lambda message: run(machine.on_stop_request(message.reason)))
        handlers.on_control(SaveQuery, self._on_save_query)

    def close(self) -> None:
        """Wait for a running commit, and unlock the directory."""
        self._executor.shutdown(cancel_futures=True)
        self._directory.unlock()

    # --- events ------------------------------------------------------------------------------------

    @property
    def saving(self) -> bool:
        """True while a checkpoint is in progress."""
        return self._machine.saving

    def before_batch(self, position: Position, in_pass: tuple[int, int], steps_ahead: int) -> tuple[str, bool]:
        """Offer a safe point before a batch."""
        self._offer(SafePoint(position, in_pass), steps_ahead)
        return self._machine.decision.path, self._machine.decision.exits

    def on_pass_left(self, in_pass: tuple[int, int], ranks: Sequence[int]) -> None:
        """Keep the servers from waiting for workers that left an epoch early."""
        self._run(self._machine.on_pass_left(in_pass, ranks))

    def on_worker_done(self, rank: int) -> None:
        """Keep the servers from waiting for a worker that has exited."""
        self._run(self._machine.on_absent([rank]))

    def poll(self) -> None:
        """Report a finished commit, and begin the final checkpoint once it is due."""
        machine = self._machine
        if self._commit is not None and self._commit.done():
            commit = self._commit
            self._commit = None
            try:
                path = str(commit.result())
                problem = ""
                logger.info("checkpoint: %s", path)
            except (OSError, StorageError) as error:
                path = ""
                problem = str(error)
            self._run(machine.on_committed(path, problem=problem, now_s=time.monotonic()))
        self._run(machine.on_poll())
        if machine.final_save_is_due and not self._service.migrating:
            point = SafePoint(self._service.state.position(), is_final=True)
            self._run(machine.on_safe_point(point, migrating=False, now_s=time.monotonic()))
            for rank in self._workers:
                self._service.send_to_worker(rank, machine.decision)

    def _on_save_query(self, message: SaveQuery) -> None:
        state = self._service.state
        if message.is_final:
            state.on_epoch(message.num_steps)
            self._run(self._machine.on_training_ended(message.rank))
            return
        if not self._machine.has_decided(message.index):
            state.on_epoch(message.num_steps)
            self._offer(SafePoint(state.position()), 0)
        self._run(self._machine.on_epoch_query(message.rank, message.index))

    def _offer(self, point: SafePoint, steps_ahead: int) -> None:
        self._run(self._machine.on_approach(steps_ahead, now_s=time.monotonic()))
        self._run(self._machine.on_safe_point(point, migrating=self._service.migrating, now_s=time.monotonic()))

    # --- actions -----------------------------------------------------------------------------------

    def _run(self, actions: Sequence[Action]) -> None:
        for action in actions:
            self._run(self._execute(action))

    def _execute(self, action: Action) -> list[Action]:
        """Execute an action; returns the actions that follow from its result."""
        match action:
            case do.SendToWorker(rank, message):
                self._service.send_to_worker(rank, message)
            case do.SendToServers(message):
                self._service.send_to_servers(message)
            case do.Warn(text):
                logger.warning("%s", text)
            case do.OpenDirectory(directory, keep):
                return self._open(CheckpointDirectory(Path(directory).absolute(), keep=keep))
            case do.ListCheckpoints(adopt_replicas):
                if adopt_replicas:
                    self._directory.adopt_replicas()
                return self._machine.on_listed(self._directory.newest_first())
            case do.Inspect(path):
                return self._inspect(path)
            case do.Verify(path, problem):
                self.reader = None
                return self._machine.on_verified(problem, is_damaged=is_damaged(path))
            case do.MarkDamaged(path):
                mark_damaged(path)
            case do.Resume(path):
                self._resume(path)
            case do.PollStopFile():
                return self._machine.on_stop_request(f"found {self._stop_file.path}") if self._stop_file.poll() else []
            case do.Allocate(num_batches, in_memory):
                return self._allocate(num_batches, in_memory=in_memory)
            case do.Commit():
                self._begin_commit(action)
            case do.Discard(location):
                self._directory.discard(Path(location))
        return []

    def _open(self, directory: CheckpointDirectory) -> list[Action]:
        try:
            directory.lock()
            memory_dir = directory.memory_dir() if self.job.config.checkpoint.replicas else ""
        except ConfigError as error:
            return self._machine.on_refused(str(error))
        except OSError as error:
            directory.unlock()
            return self._machine.on_refused(
                f"cannot write checkpoints to {directory.path}: {error.strerror}; choose a directory that the servers"
                " can write to"
            )
        if memory_dir:
            directory.remove_partial()
        self._directory = directory
        self._stop_file = StopFile(directory.path)
        self._stop_file.poll()  # an existing stop file was meant for an earlier attempt
        return self._machine.on_opened(str(directory.path), memory_dir=memory_dir, now_s=time.monotonic())

    def _inspect(self, path: Path) -> list[Action]:
        try:
            self.reader = open_for_job(path, self.job)
        except ConfigError as error:
            return self._machine.on_refused(str(error))
        except StorageError as error:
            return self._machine.on_unreadable(str(error))
        return self._machine.on_inspected(self.reader.metadata["num_batches"])

    def _resume(self, path: Path) -> None:
        reader = self.reader
        self.reader = None
        assert reader is not None
        trained = counted(reader.metadata["num_batches"], "global batch")
        sys.stderr.write(f"hpcps: resuming from {path}, after {trained}\n")
        responses = resume_responses(path, reader, num_workers=len(self._workers))
        for rank, response in zip(self._workers, responses, strict=True):
            self._service.send_to_worker(rank, response)
        self._service.state.resume_from(reader.metadata)

    def _allocate(self, num_batches: int, *, in_memory: bool) -> list[Action]:
        self._route, directory = self._service.route, self._directory
        try:
            location = directory.partial_name(num_batches) if in_memory else str(directory.create_partial(num_batches))
        except OSError as error:
            return self._machine.on_allocated("", problem=f"{error.strerror or error}", now_s=time.monotonic())
        return self._machine.on_allocated(location, now_s=time.monotonic())

    def _begin_commit(self, commit: do.Commit) -> None:
        assert self._route is not None
        files = [FileInfo(name=each.name, num_bytes=each.num_bytes, checksum=each.checksum) for each in commit.files]
        about = self.job.index_fields(commit.position, self._route)
        if commit.in_memory:
            self._service.send_to_servers(CommitReplica(location=commit.location, index=encode_index(files, about)))
        else:
            number = commit.position["num_batches"]
            self._commit = self._executor.submit(self._directory.commit, Path(commit.location), number, files, about)


class StopFile:
    """The file ``stop`` in a checkpoint directory, by which a user asks the job to save and exit.

    An empty stop file is deleted once it is seen. One with content is kept, and counts again when it is touched.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "stop"
        self._seen_ns: int | None = None

    def poll(self) -> bool:
        """True if the file was created or touched since the last call."""
        try:
            found = self.path.stat()
        except OSError:
            return False
        if not stat.S_ISREG(found.st_mode) or found.st_mtime_ns == self._seen_ns:
            return False
        self._seen_ns = found.st_mtime_ns
        if not found.st_size:
            with contextlib.suppress(OSError):
                self.path.unlink()
                self._seen_ns = None
        return True
