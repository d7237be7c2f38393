"""Checkpoints as a server feature: handles their messages, and runs the procedures that resume and save."""

from __future__ import annotations

import math
import tempfile
from pathlib import Path

from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.messages import (
    CommitReplica,
    LoadCheckpoint,
    LoadResult,
    OpenDirectory,
    StartRequest,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.replicas import ReplicaStore, find_holders
from hpcps.checkpoint.resume import JobDescription, Resumer
from hpcps.checkpoint.save import Saver
from hpcps.checkpoint.signals import interrupts
from hpcps.checkpoint.start_source import answer_start
from hpcps.checkpoint.writer import CheckpointWriter
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.messages import BulkKind
from hpcps.server.context import ServerContext
from hpcps.server.feature import Feature
from hpcps.server.parts import ServerParts

__all__ = ["CheckpointFeature"]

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
