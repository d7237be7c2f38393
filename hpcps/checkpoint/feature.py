"""Checkpoints as a server feature: handles their messages, and runs the procedures that resume and save."""

from __future__ import annotations

import math
import os
import tempfile
from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcps.checkpoint.directory import are_finite
from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.messages import (
    CommitReplica,
    FileWritten,
    LoadCheckpoint,
    LoadResult,
    OpenDirectory,
    SnapshotStarted,
    StartRequest,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.reader import CheckpointReader, SavedShard, copy_shard
from hpcps.checkpoint.replicas import ReplicaStore, find_holders, write_problem
from hpcps.checkpoint.resume import JobDescription, Resumer
from hpcps.checkpoint.save import Saver
from hpcps.checkpoint.signals import interrupts
from hpcps.checkpoint.start_source import answer_start
from hpcps.comm.channel import Array, Message
from hpcps.errors import StorageError
from hpcps.files.hdf5_file import FileInfo, hdf5_version, write_file
from hpcps.protocol.arrays import read_arrays
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.messages import BulkKind, Upload
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature
from hpcps.server.parts import ServerParts
from hpcps.server.shard_store import ShardStore

__all__ = ["CheckpointFeature", "Snapshot"]

_SAVING_SLEEP_S = 0.05
"""Longest sleep of a server while a checkpoint is being written."""


class CheckpointFeature(Feature):
    """One server's part in checkpoints; on the first server, also their coordination.

    Args:
        context: the server.
        hook: adds the embedding tables to a checkpoint.
    """

    def __init__(self, context: ServerContext, hook: SnapshotHook) -> None:
        self._context = context
        self._hook = hook
        config = context.config.checkpoint
        handlers = context.handlers
        holders = [find_holders(server, context.hosts, config.replicas) for server in range(len(context.hosts))]
        self._replicas = ReplicaStore(context.channel, server=context.index, holders=holders[context.index])
        self._writer: CheckpointWriter | None = None
        self._job = JobDescription(config=context.config, num_workers=len(context.roles.workers), hook=hook)
        self._saver: Saver | None = None
        self._resumer: Resumer | None = None
        if context.coordinator is not None:
            self._saver = Saver(context.coordinator, self._job, handlers, num_replicas=sum(map(len, holders)))
            self._resumer = Resumer(context.coordinator, self._job, handlers, then=self._saver.start)
        handlers.on_control(CommitReplica, self._replicas.commit)
        handlers.on_control(StartRequest, self._on_start)
        handlers.on_bulk(BulkKind.FILE, self._replicas.receive)

    def open(self, parts: ServerParts) -> None:
        """Create the writer for the server's shards."""
        context = self._context
        writer = self._writer = CheckpointWriter(context, parts, replicas=self._replicas, hook=self._hook)
        context.handlers.on_control(WorkerPaused, writer.on_paused)
        parts.on_saved = writer.on_upload
        context.handlers.on_control(OpenDirectory, lambda message: self._respond(self._open_directory(writer, message)))
        context.handlers.on_control(LoadCheckpoint, lambda message: self._respond(self._load(writer, message)))
        self._job.tensors = parts.tensors
        self._job.rules = parts.registration.rules

    @property
    def busy(self) -> bool:
        """True while a checkpoint is being written."""
        coordinating = self._saver is not None and self._saver.saving
        return coordinating or (self._writer is not None and self._writer.busy) or self._replicas.busy

    @property
    def state_dir(self) -> str:
        """The checkpoint directory. Only the first server knows one that was set by the script."""
        directory = self._resumer and self._resumer.directory
        return str(directory.path) if directory else self._context.config.checkpoint.dir

    def poll(self) -> None:
        """Advance the snapshot, and report finished files."""
        if self._writer is not None:
            self._writer.poll()
        for written in self._replicas.poll():
            self._context.send_to_coordinator(written)

    def before_sleep(self) -> float:
        """Forward a signal to the coordinator; a server that is saving sleeps little or not at all."""
        if interrupts.name:
            rank = self._context.channel.rank
            interrupts.name = ""
            self._context.send_to_coordinator(StopRequest(rank=rank, reason=f"a signal at rank {rank}"))
        if not self.busy:
            return math.inf
        return 0.0 if self._writer is not None and self._writer.copying else _SAVING_SLEEP_S

    def stop(self) -> None:
        """Wait for running writes. In-memory checkpoints are kept if the last checkpoint has failed."""
        if self._writer is not None:
            self._writer.close()
        self._replicas.close(delete=self._writer is None or not self._writer.failed)

    def release(self) -> None:
        """Unlock the checkpoint directory."""
        if self._saver is not None and self._resumer is not None:
            self._saver.close()
            self._resumer.unlock()

    def _open_directory(self, writer: CheckpointWriter, message: OpenDirectory) -> str:
        """Prepare this server for saving. Returns why it cannot write to the directory; empty: it can."""
        try:
            with tempfile.TemporaryFile(dir=message.directory, buffering=0) as file:
                file.write(bytes(1))
        except OSError as error:
            return f"{error.strerror} on server {self._context.index}"
        interrupts.install()
        writer.expect_saves()
        if message.memory_dir:
            self._replicas.gather(message)
        return ""

    def _load(self, writer: CheckpointWriter, message: LoadCheckpoint) -> str:
        if not message.apply:
            return writer.read(Path(message.path), self._resumer.reader if self._resumer is not None else None)
        writer.apply()
        return ""

    def _on_start(self, request: StartRequest) -> None:
        for response in answer_start(request, server=self._context.index, hook=self._hook):
            self._context.channel.send(request.rank, encode_control(response))

    def _respond(self, problem: str) -> None:
        self._context.send_to_coordinator(LoadResult(server=self._context.index, problem=problem))


# Saves and loads one server's state. A save takes a snapshot, and writes it in the background while training runs.
#
# each worker    has all its pull responses ── WorkerPaused ──▶ every server
# each server    all workers have paused ── SnapshotStarted ──▶ workers continue training
# each worker    that runs the optimizer ── its staged copy of that state ──▶ the shards' servers
# each server    copies each shard, has all uploads, writes its file ── FileWritten ──▶ coordinator
# coordinator    all files are written: commits the checkpoint

_NUM_RECENT = 8
"""Checkpoints for which a late worker still gets an immediate response."""
_NICE = 10
"""Niceness of the threads that work for a checkpoint, so that training steps take priority."""


class Snapshot:
    """A copy-on-write snapshot: each shard is copied when the server is idle, or before it changes.

    The next snapshot reuses the shards' buffers.

    Args:
        store: the server's shards.
        hook: adds the embedding tables to the snapshot.
    """

    def __init__(self, store: ShardStore, hook: SnapshotHook) -> None:
        self._store = store
        self._hook = hook
        self._copies: dict[int, dict[str, Array]] = {}
        self._pending: set[int] = set()
        """Shards that are not copied yet, and have not changed since `begin`."""
        self._with_values = True
        self._with_optimizer = True
        store.before_change = self._copy

    @property
    def copying(self) -> bool:
        """True until everything is copied."""
        return bool(self._pending) or self._hook.copying

    def begin(self, *, with_values: bool, with_optimizer: bool) -> None:
        """Fix the current state as the one to save, without what the workers upload.

        Raises:
            OSError: a hook has no space for its copy.
        """
        self._hook.begin_snapshot()
        self._with_values = with_values
        self._with_optimizer = with_optimizer
        self._pending = set(self._store.keys)
        self._copies = {key: self._copies.get(key, {}) for key in sorted(self._pending)}

    def copy_next(self) -> None:
        """Copy one shard, or one piece of a hook's state."""
        if self._pending:
            self._copy(min(self._pending))
        elif self._hook.copying:
            self._hook.copy_next()

    def take(self) -> dict[str, Array]:
        """The copied arrays by their names in the file; those of shards stay valid until the next `begin`."""
        arrays = {f"shards/{key}/{name}": array for key, parts in self._copies.items() for name, array in parts.items()}
        return arrays | self._hook.take_snapshot()

    def _copy(self, key: int) -> None:
        if key in self._pending:
            self._pending.remove(key)
            held = self._store.shards[key]
            values = held.rule.values if self._with_values else None
            state = {**(held.rule.state() if self._with_optimizer else {}), **held.outer.state()}
            self._copies[key] = copy_shard(held.shard, values, state, spare=self._copies[key])


class _PendingFile(NamedTuple):
    location: str
    worker_arrays: dict[str, Array]
    num_uploads: int


class CheckpointWriter:
    """Writes and reads the checkpoint files of one server, and reports each file to the coordinator.

    Args:
        context: the server.
        parts: its shards and their state machine.
        replicas: its in-memory checkpoints.
        hook: adds the embedding tables to a checkpoint.

    Attributes:
        failed: the last file could not be written.
    """

    def __init__(
        self, context: ServerContext, parts: ServerParts, *, replicas: ReplicaStore, hook: SnapshotHook
    ) -> None:
        self._context = context
        self._channel = context.channel
        self._parts = parts
        self._replicas = replicas
        self._hook = hook
        self._store = parts.store
        self._paused: dict[str, dict[int, WorkerPaused]] = {}
        """The workers that have paused, by checkpoint location."""
        self._recent: deque[str] = deque(maxlen=_NUM_RECENT)
        """Locations of the last checkpoints for which all workers were accounted for."""
        self._loaded: dict[int, SavedShard] = {}
        self._snapshot = Snapshot(self._parts.store, self._hook)
        self._pending: _PendingFile | None = None
        """The file that waits for the snapshot and the uploads."""
        self._uploads: defaultdict[str, list[tuple[dict[str, Array], Message]]] = defaultdict(list)
        """By location, what workers that run the optimizer have staged: arrays, and the message that they are views of.

        They never enter the server's shards, which may have been updated by then.
        """
        self._executor = ThreadPoolExecutor(1, "hpcps-checkpoint", os.nice, (_NICE,))  # affects only that thread
        self._writing: tuple[str, Future[tuple[FileInfo, bool]]] | None = None
        self.failed = False

    @property
    def busy(self) -> bool:
        """True until the last file is written."""
        return self._pending is not None or self._writing is not None

    @property
    def copying(self) -> bool:
        """True while the snapshot is incomplete; call `poll` again without delay."""
        return self._snapshot.copying

    def expect_saves(self) -> None:
        """The job will save checkpoints: load h5py ahead of the first one."""
        if self._channel.shares_memory:
            hdf5_version()  # not in a thread: a DataLoader's fork would inherit the lock of the import
        else:
            self._executor.submit(hdf5_version)

    def close(self) -> None:
        """Wait for the file that is being written."""
        self._executor.shutdown(cancel_futures=True)
        for location in list(self._uploads):
            self._release(location)

    def on_paused(self, message: WorkerPaused) -> None:
        """Begin the snapshot once all workers have paused, unless one of them skips the checkpoint."""
        location = message.location
        workers = self._context.roles.workers
        response = encode_control(SnapshotStarted(server=self._context.index, location=location))
        if location in self._recent:
            self._channel.send(message.rank, response)
            return
        paused = self._paused.setdefault(location, {})
        paused.setdefault(message.rank, message)
        if len(paused) < len(workers):
            return
        del self._paused[location]
        self._recent.append(location)
        for rank in workers:
            self._channel.send(rank, response)
        if any(each.skips for each in paused.values()):
            self._report(location)
            return
        try:
            self._snapshot.begin(
                with_values=not any(each.has_values for each in paused.values()),
                with_optimizer=not any(each.has_optimizer for each in paused.values()),
            )
        except OSError as error:
            self._report(location, problem=error.strerror or str(error))
            return
        num_uploads = sum(key in self._store.keys for each in paused.values() for key in each.uploads)
        self._pending = _PendingFile(location, _merge_worker_arrays(paused), num_uploads)
        while self._snapshot.copying and self._channel.shares_memory:  # the script may modify the shared parameters
            self._snapshot.copy_next()

    def on_upload(self, upload: Upload, bulk: Message) -> None:
        """Keep a worker's upload for its checkpoint."""
        location = upload.location
        if location not in self._recent or (self._pending is not None and self._pending.location == location):
            arrays = {f"shards/{upload.key}/{name}": each for name, each in upload.arrays(bulk.body).items()}
            self._uploads[location].append((arrays, bulk))
        else:
            bulk.release()

    def poll(self) -> None:
        """Advance the snapshot by one piece, then start the write, and report it once it has ended."""
        self._snapshot.copy_next()
        if self._pending is not None and not self._snapshot.copying:
            location, arrays, num_uploads = self._pending
            if len(self._uploads[location]) == num_uploads:
                self._pending = None
                arrays |= self._snapshot.take()
                for uploaded, _ in self._uploads[location]:
                    arrays |= uploaded
                path = self._replicas.folder(location) / f"server-{self._context.index}.h5"
                self._writing = location, self._executor.submit(_write, path, arrays, list(self._store.keys))
        if self._writing is None or not self._writing[1].done():
            return
        location, future = self._writing
        self._writing = None
        if problem := write_problem(future):
            self._report(location, problem=problem)
            return
        facts, is_finite = future.result()
        self._replicas.replicate(location, facts)
        self._report(location, **asdict(facts), is_finite=is_finite)

    def read(self, path: Path, saved: CheckpointReader | None = None) -> str:
        """Read this server's state from a checkpoint, without applying it. Returns the problem; empty: success."""
        try:
            saved = saved or CheckpointReader(path)
            self._hook.read_checkpoint(saved)
            store = self._store
            tensors = self._parts.tensors
            self._loaded = {key: saved.shard(store.shards[key].shard, tensors) for key in sorted(store.keys)}
            return ""
        except StorageError as error:
            return str(error)

    def apply(self) -> None:
        """Replace this server's state by what `read` has read."""
        self._hook.apply_checkpoint()
        loaded = self._loaded
        self._loaded = {}
        for key, shard in loaded.items():
            self._store.load(key, shard.values, version=self._parts.protocol.renew(key))
            self._store.set_optimizer_state(key, shard.optimizer_state)
            residuals: dict[str, Any] = {"owed": sum(shard.residuals.values()), **shard.residuals}
            self._store.shards[key].residuals = {name: each for name, each in residuals.items() if np.any(each)}

    def _report(self, location: str, **fields: Any) -> None:
        self._release(location)
        self.failed = "problem" in fields or (self.failed and not fields)
        server = self._context.index
        self._context.send_to_coordinator(FileWritten(server=server, owner=server, location=location, **fields))

    def _release(self, location: str) -> None:
        for _, message in self._uploads.pop(location, ()):
            message.release()


def _merge_worker_arrays(paused: Mapping[int, WorkerPaused]) -> dict[str, Array]:
    """The workers' error-feedback residuals, summed per shard in rank order, and each worker's script state."""
    merged: dict[str, Array] = {}
    for _, message in sorted(paused.items()):
        for name, array in read_arrays(message.body).items():
            merged[name] = merged[name] + array if name in merged else array
    return merged


def _write(path: Path, arrays: dict[str, Array], keys: Sequence[int]) -> tuple[FileInfo, bool]:
    if missing := [key for key in keys if f"shards/{key}/values" not in arrays]:
        raise OSError(f"no worker has sent the parameters of shard {missing[0]}")
    path.parent.mkdir(parents=True, exist_ok=True)
    return write_file(path, arrays), are_finite(arrays)
