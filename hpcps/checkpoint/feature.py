"""Checkpoints as a server feature: registers their message handlers, and polls the writer and the replica store."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from pathlib import Path

from hpcps.checkpoint.coordinator import CheckpointCoordinator
from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.index import JobDescription
from hpcps.checkpoint.messages import (
    CommitReplica,
    FileWritten,
    GatherReplicas,
    LoadCheckpoint,
    LoadResult,
    StartRequest,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.replicas import ReplicaStore, find_holders
from hpcps.checkpoint.signals import interrupts
from hpcps.checkpoint.start_source import answer_start
from hpcps.checkpoint.writer import CheckpointWriter
from hpcps.protocol.control_wire import encode_control
from hpcps.protocol.messages import BulkKind
from hpcps.server.feature import Feature, ServerContext
from hpcps.server.parts import ServerParts

__all__ = ["CheckpointFeature"]

_SAVING_SLEEP_S = 0.05
"""Longest sleep of a server while a checkpoint is being written."""


class CheckpointFeature(Feature):
    """One server's part in checkpoints; on the first server, also their coordination.

    Args:
        context: the server.
        hooks: other features whose state belongs in a checkpoint.
    """

    def __init__(self, context: ServerContext, hooks: Sequence[SnapshotHook]) -> None:
        self._context = context
        self._hooks = hooks
        config = context.config
        hosts = context.hosts
        handlers = context.handlers
        holders = [find_holders(server, hosts, config.checkpoint.replicas) for server in range(len(hosts))]
        self._replicas = ReplicaStore(context.channel, server=context.index, holders=holders[context.index])
        self._writer: CheckpointWriter | None = None
        self._coordinator: CheckpointCoordinator | None = None
        if context.coordinator is not None:
            job = JobDescription(config=config, num_workers=len(context.roles.workers), hooks=hooks)
            self._coordinator = CheckpointCoordinator(context.coordinator, job, num_replicas=sum(map(len, holders)))
            self._coordinator.register(handlers)
            context.coordinator.state.checkpoint_hook = self._coordinator
        handlers.on_control(GatherReplicas, lambda message: self._send_load_result(self._replicas.gather(message)))
        handlers.on_control(CommitReplica, self._replicas.commit)
        handlers.on_control(StartRequest, self._on_start)
        handlers.on_bulk(BulkKind.FILE, self._replicas.receive)

    def open(self, parts: ServerParts) -> None:
        """Create the writer for the server's shards."""
        context = self._context
        writer = self._writer = CheckpointWriter(
            context.channel,
            server=context.index,
            workers=context.roles.workers,
            parts=parts,
            replicas=self._replicas,
            hooks=self._hooks,
        )
        context.handlers.on_control(WorkerPaused, lambda message: self._send_written(writer.on_paused(message)))
        context.handlers.on_bulk(BulkKind.SAVED_STATE, writer.on_upload)
        context.handlers.on_control(LoadCheckpoint, lambda message: self._on_load(writer, message))
        if self._coordinator is not None:
            job = self._coordinator.job
            self._coordinator.job = dataclasses.replace(job, tensors=parts.tensors, rules=parts.registration.rules)

    @property
    def busy(self) -> bool:
        """True while a checkpoint is being written."""
        coordinating = self._coordinator is not None and self._coordinator.saving
        return coordinating or (self._writer is not None and self._writer.busy) or self._replicas.busy

    @property
    def state_dir(self) -> str:
        """The checkpoint directory. Only the first server knows one that was set by the script."""
        return self._context.config.checkpoint.dir if self._coordinator is None else self._coordinator.directory

    def poll(self) -> None:
        """Advance the snapshot, and report finished files."""
        if self._writer is not None:
            for written in (self._writer.poll(), *self._replicas.poll()):
                self._send_written(written)

    def before_sleep(self) -> float:
        """Forward a signal to the coordinator; a server that is saving sleeps little or not at all."""
        if interrupts.name:
            rank = self._context.channel.rank
            interrupts.name = ""
            self._context.send_to_coordinator(StopRequest(rank=rank, reason=f"a signal at rank {rank}"))
        if not self.busy:
            return math.inf
        return 0.0 if self._writer is not None and self._writer.copying else _SAVING_SLEEP_S

    def stop(self, *, job_ended: bool) -> None:
        """Wait for running writes. In-memory checkpoints are kept if the job or its last checkpoint failed."""
        if self._writer is not None:
            self._writer.close()
            job_ended &= not self._writer.failed
        self._replicas.close(delete=job_ended)

    def release(self) -> None:
        """Unlock the checkpoint directory."""
        if self._coordinator is not None:
            self._coordinator.close()

    def _on_load(self, writer: CheckpointWriter, message: LoadCheckpoint) -> None:
        interrupts.install()
        writer.expect_saves()
        if message.apply:
            writer.apply()
            self._send_load_result("")
        elif message.path:
            reader = self._coordinator.reader if self._coordinator is not None else None
            self._send_load_result(writer.read(Path(message.path), reader))

    def _on_start(self, request: StartRequest) -> None:
        for response in answer_start(request, server=self._context.index, hooks=self._hooks):
            self._context.channel.send(request.rank, encode_control(response))

    def _send_load_result(self, problem: str) -> None:
        self._context.send_to_coordinator(LoadResult(server=self._context.index, problem=problem))

    def _send_written(self, message: FileWritten | None) -> None:
        if message is not None:
            self._context.send_to_coordinator(message)
