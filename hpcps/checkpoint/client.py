"""The worker's side of the checkpoint protocol: resumes, saves when the coordinator says so, and exits on request.

It attaches to the loop through `LoopHooks` and message handlers. ``script_state.py`` defines what a worker saves, and
``replay.py`` handles the code that a resumed script runs again.
"""

from __future__ import annotations

import logging
import shlex
import sys
from collections.abc import Callable
from typing import Any, Protocol, cast

import numpy as np

from hpcps.checkpoint.data_record import DataRecord
from hpcps.checkpoint.loader_signals import IgnoreFirstTerm
from hpcps.checkpoint.location import choose_directory, write_record
from hpcps.checkpoint.messages import (
    ResumeRequest,
    ResumeResponse,
    SaveDecision,
    SaveQuery,
    SaveResult,
    SnapshotStarted,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.new_data import NewDataCheck
from hpcps.checkpoint.replay import Replay, Script
from hpcps.checkpoint.signals import interrupts
from hpcps.checkpoint.staging import ShardStage
from hpcps.core.config import REQUEUE, CheckpointConfig
from hpcps.core.layout import Shard
from hpcps.core.paths import absolute_path
from hpcps.errors import ConfigError
from hpcps.protocol.arrays import write_arrays
from hpcps.protocol.batch_messages import STREAM_SAMPLES, BatchAssignment, LoaderOpen
from hpcps.worker.client import Array
from hpcps.worker.current_batch import WorkerEpoch
from hpcps.worker.interfaces import Fingerprints, LoopHooks, WorkerInit
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["CheckpointClient", "WorkerState"]

logger = logging.getLogger(__name__)


class WorkerState(Script, Protocol):
    """What `CheckpointClient` calls of `ScriptState`, which documents the methods and needs torch."""

    def start(self) -> None: ...
    def check_savable(self) -> None: ...
    def staged_shards(self) -> list[Shard]: ...
    def save(self, stage: ShardStage, *, between_epochs: bool, loop: dict[str, Any]) -> bytes | None: ...
    def restore(self, data: bytes) -> dict[str, Any]: ...
    def start_from(self, path: str) -> None: ...


class CheckpointClient(LoopHooks):
    """Checkpoints of one worker. It registers itself with the loop.

    Args:
        loop: this worker's training loop.
        close_job: closes the job before the process exits early.

    Attributes:
        config: the settings in force; nothing is saved without a directory.
        objects: the script's objects that are saved too, by name.
        state: saves and restores the script; None until the script creates an optimizer.
        new_data: refuses new data that a resumed job would skip.
    """

    def __init__(self, loop: TrainingLoop, *, close_job: Callable[[], None]) -> None:
        self.config = loop.config.checkpoint
        self.objects: dict[str, Any] = {}
        self.state: WorkerState | None = None
        self._loop = loop
        self._client = loop.client
        self._close_job = close_job
        self._is_first = loop.worker.worker_index == 0
        self._started = False
        """The worker has searched for a checkpoint, and saves from now on."""
        self._has_resumed = False
        self._warm_state: WorkerState | None = None
        """The state that got the warm start. A further optimizer replaces it, and resets the servers."""
        self._saved_steps = 0
        """The step count of the final checkpoint, or of the one that the job resumed from."""
        self._first_epochs: list[int] = []
        """Per loader, the epoch in which the previous attempt ended."""
        self._cursors: list[int] = []
        """Per loader, the positions of that epoch that the previous attempt used."""
        self._skips: list[int] = []
        """Per loader, the iterations that the script repeats although the previous attempt completed them."""
        self._first_loader = 0
        """The index of the first loader that the script creates in the epoch in which it resumes."""
        self._replay = Replay(loop, lambda: cast(WorkerState, self.state))
        self._data = DataRecord(warns=self._is_first)
        self.new_data = NewDataCheck(
            lambda: cast(WorkerState, self.state).num_steps, self._data.differs, worker=loop.worker.worker_index
        )
        self._stage = ShardStage(loop.client)
        self._num_queries = 0
        self._held: dict[str, set[int]] = {}
        """Per checkpoint path, the servers that have taken their snapshot."""
        self._saved: dict[str, SaveResult] = {}
        self._places: list[SaveDecision] = []
        self._recovered: list[ResumeResponse] = []
        control = loop.client.control
        control.register(SnapshotStarted, lambda held: self._held.setdefault(held.location, set()).add(held.server))
        control.register(SaveResult, lambda saved: self._saved.update({saved.location: saved}))
        control.register(SaveDecision, self._places.append)
        control.register(ResumeResponse, self._recovered.append)
        loop.hooks.append(self)
        loop.worker.flow.on_no_loader.append(self._on_no_loader)

    # --- called by Job ---------------------------------------------------------------------------------

    def configure(
        self, directory: str, *, every: str, keep: int, objects: dict[str, Any], start_from: str = ""
    ) -> None:
        """Apply the arguments of ``job.checkpoint`` where the run's settings have their defaults."""
        given = self.config
        default = CheckpointConfig()
        directory = choose_directory(given, directory, is_open=self._started, warns=self._is_first)
        self.config = given.replace(
            dir="" if self._loop.config.capacity.purpose.stops_script else directory,
            every=given.every if given.every != default.every else every or default.every,
            keep=given.keep if given.keep != default.keep else keep or default.keep,
            start_from=given.start_from or absolute_path(start_from),
        )
        self.objects = objects
        if not self.config.dir:
            logger.info("nothing is saved: neither job.checkpoint nor --checkpoint-dir names a directory")

    def resume(self) -> bool:
        """Resume from the latest checkpoint, or else start from another job's, once. Collective over the workers.

        Returns: whether this call has resumed.

        Raises:
            ConfigError: the checkpoint belongs to another model, ``start_from`` is unusable, or an object cannot be
                saved.
            DataError: it lies in the middle of an epoch of other data.
        """
        resumes = self._resume_own()
        self._has_resumed |= resumes
        path = self.config.start_from
        if path and not self._has_resumed and self.state is not None and self.state is not self._warm_state:
            if self.state.num_steps:
                raise ConfigError(f"cannot start from {path}: training has begun; call job.checkpoint() earlier")
            self._loop.before_collective("starts from another job")
            self.state.start_from(path)
            self._warm_state = self.state
        return resumes

    def _resume_own(self) -> bool:
        config = self.config
        control = self._client.control
        if self._started or not config.dir or self.state is None:
            return False
        self.state.start()
        self._started = True
        interrupts.install()
        self._loop.before_collective("looks for a checkpoint")
        control.send_to_coordinator(
            ResumeRequest(
                rank=self._client.rank,
                directory=config.dir,
                every_steps=config.every_steps,
                every_s=config.every_s,
                keep=config.keep,
            )
        )
        control.wait("the servers to read a checkpoint", until=lambda: bool(self._recovered))
        found = self._recovered.pop()
        if found.refusal:
            raise ConfigError(found.refusal)
        if self._is_first:
            write_record(config, resumed=bool(found.path))
        self.new_data.prepare(config.dir)
        ignored = config.start_from, self._loop.config.log.dir
        if not found.path:
            self.state.check_savable()
            self._data.start({}, ())
            self.new_data.start({}, is_finished=False, ignored=ignored)
            return False
        self._first_epochs = found.epochs
        self._skips = found.num_repeated
        self._first_loader = found.first_loader
        self._cursors = found.cursors
        saved = self.state.restore(found.script_state)
        self._data.start(saved.get("data", {}), found.cursors)
        is_finished = not any(found.cursors) and saved.get("replay", {}).get("place", "end") == "end"
        self.new_data.start(saved.get("new_data", {}), is_finished=is_finished, ignored=ignored)
        self._replay.resume(saved.get("replay"), is_mid_epoch=any(found.cursors))
        self._saved_steps = self._loop.metrics.num_steps
        return True

    def before_script_epoch(self, number: int) -> None:
        """Save before an epoch of ``job.epochs`` if a checkpoint is due. Collective over the workers."""
        if self.config.dir and self._started:
            loop = self._loop
            interrupts.install()
            loop.leave_epochs(lambda epoch: epoch.exited)
            self._forward_signal()
            loop.worker.flow.send_waypoint(f"begins epoch {number + 1}")
            place = self._query(final=False)
            loop.num_loaders = max(loop.num_loaders, self._first_loader)
            self._replay.begin_script_epoch(number)
            self._save(place.path, "epoch", exits=place.exits)

    def save_final(self) -> None:
        """Save the end of training, and wait until the checkpoint is written. Collective over the workers."""
        if self.config.dir and self._started:
            if path := self._query(final=True).path:
                self._save(path, "end", exits=False)
                self._wait_written(path)
            self._saved_steps = self._loop.metrics.num_steps
            interrupts.restore()

    def warn_if_unsaved(self) -> None:
        """Warn if the job closes with steps that no final checkpoint contains."""
        if self._started and self._loop.metrics.num_steps > self._saved_steps and self._is_first:
            logger.warning(
                "the end of training is in no checkpoint of %s; call job.finish() on all workers after the last step"
                " (job.epochs calls it after the last epoch)",
                self.config.dir,
            )

    # --- hooks -----------------------------------------------------------------------------------------

    def open_loader(self, loader: LoaderOpen, fingerprints: Fingerprints | None) -> None:
        if loader.trains:
            sizes = loader.num_samples, loader.global_batch
            self._data.add(loader.loader, fingerprints, sizes=sizes, is_redrawn=self._replay.in_epoch)
            if not self._replay.in_epoch:
                self.new_data.add(loader.loader, is_stream=loader.num_samples == STREAM_SAMPLES)

    def restores(self, source: object) -> bool:
        return any(source is each for each in self.objects.values())

    def skips_epoch(self, loader: int) -> bool:
        self.resume()
        has_skips = loader < len(self._skips) and self._skips[loader]
        if self._replay.is_waiting or self._replay.expects_peek or not has_skips:
            return False
        self._skips[loader] -= 1
        self._replay.skip_pass()
        return True

    def begin_epoch(self, loader: int, *, trains: bool, is_first: bool) -> int:
        self.resume()
        if trains and self.config.dir:
            interrupts.install()
        if trains and self._started:
            self._replay.before_order()
        if self._replay.is_waiting:  # a pass before job.epochs is the same in every attempt
            return 0
        number = self._first_epochs[loader] if loader < len(self._first_epochs) else 0
        if loader < len(self._skips):  # passes are left to skip only for a peek, which has the number of the next one
            number -= self._skips[loader]
        if number and is_first and not self._loop.uses_epochs and self._is_first:
            logger.warning(
                "resuming in epoch %d, but the script counts epochs by itself: write for epoch in job.epochs(n), which"
                " starts at that epoch too, or count from job.num_steps",
                number + 1,
            )
        return number

    def first_position(self, loader: int, epoch: int) -> int:
        return self._cursors[loader] if loader < len(self._cursors) and epoch == self._first_epochs[loader] else 0

    def begin_pass(self, epoch: WorkerEpoch) -> None:
        if not self._started:
            return
        resumes = epoch.first_index > 0 and not (self._replay.is_waiting or self._replay.expects_peek)
        self._data.begin_pass(epoch.loader, resumes=resumes)
        self.new_data.begin_pass(epoch.loader, resumes=resumes)
        self._replay.begin_pass()
        if resumes and self._is_first:
            caveat = ". Without job.epochs, code at the top of the epoch takes effect twice"
            logger.warning(
                "resuming in mid-epoch, after %d batches: enumerate(loader) counts from 0 again, so take the number of"
                " a batch from loader.batch_index%s",
                epoch.first_index,
                "" if self._replay.in_epoch else caveat,
            )

    def end_pass(self, *, peeked: bool) -> None:
        if self._started:
            self._replay.end_pass(peeked=peeked)

    def before_finish(self) -> None:
        self._replay.before_finish()

    def wrap_worker_init(self, init: WorkerInit | None) -> WorkerInit | None:
        return IgnoreFirstTerm(init) if self.config.dir else init

    def before_request(self) -> None:
        self._forward_signal()

    def before_batch(self, assignment: BatchAssignment) -> None:
        self._replay.before_batch(assignment.index)
        self._save(assignment.checkpoint_location, "batch", exits=assignment.exits)
        self._prepare_stage()

    def _on_no_loader(self) -> None:
        """Without a loader a job can be saved only between the epochs of ``job.epochs``."""
        has_epochs = self._loop.uses_epochs
        if not has_epochs:
            interrupts.restore()
        if self.config.dir and self._is_first:
            when = "is saved between two epochs only" if has_epochs else "is not saved"
            remedy = "" if has_epochs else ", and counts epochs by itself; write for epoch in job.epochs(n)"
            logger.warning("the job %s: its script reads its batches without a DistributedLoader%s", when, remedy)

    # --- protocol --------------------------------------------------------------------------------------

    def _prepare_stage(self) -> None:
        """Once the optimizers have created their state, allocate the memory for its copy."""
        if self._started and self.state is not None and self.state.num_steps > 1 and not self._stage.is_prepared:
            self._stage.prepare(self.state.staged_shards())

    def _forward_signal(self) -> None:
        if interrupts.name:
            rank = self._client.rank
            self._client.control.send_to_coordinator(StopRequest(rank=rank, reason=f"{interrupts.name} at rank {rank}"))
            interrupts.name = ""

    def _query(self, *, final: bool) -> SaveDecision:
        """Ask the coordinator whether, and where, to save between two epochs or at the end of training."""
        control = self._client.control
        num_steps = self._loop.metrics.num_steps
        control.send_to_coordinator(
            SaveQuery(rank=self._client.rank, index=self._num_queries, num_steps=num_steps, is_final=final)
        )
        self._num_queries += 1
        control.wait(
            "the other workers to end training" if final else "the next epoch", until=lambda: bool(self._places)
        )
        return self._places.pop()

    def _save(self, path: str, place: str, *, exits: bool) -> None:
        """Take part in the checkpoint at ``path``, if there is one; then exit if the coordinator ends this attempt.

        `Replay.describe` lists the places.
        """
        if path and self.state is not None:
            if self._loop.stepper is not None:
                self._loop.stepper.flush()
            loop = {
                "replay": self._replay.describe(place),
                "data": self._data.describe(),
                "new_data": self.new_data.describe(),
            }
            is_early = self._replay.is_replaying or (place == "batch" and not self.state.num_steps)
            self._stage.begin(path)
            data = None if is_early else self.state.save(self._stage, between_epochs=place != "batch", loop=loop)
            self._client.end_of_data()
            self._client.wait_responses()
            self._pause(path, data)
            self._stage.send()  # only now, because the pause would wait behind it on a slow link
        if exits and self._loop.config.capacity.purpose.stops_script:
            self._close_job()
            raise SystemExit(0)
        if exits:
            self._exit_after(path)

    def _pause(self, path: str, data: bytes | None) -> None:
        """Send this worker's state and residuals, and wait for the servers' snapshots. Collective over the workers.

        No push may be outstanding. ``data`` is None to cancel the checkpoint, as in the middle of a step.
        """
        client = self._client
        compression = self._client.compression
        bodies: list[dict[str, Array]] = [{} for _ in client.roles.servers]
        for shard in client.route.shards:
            if client.owns(shard.key) and compression.may_have_residual(shard):
                residual = compression.peek_residual(shard)
                if residual is not None:
                    bodies[shard.server][f"shards/{shard.key}/owed"] = residual
        bodies[0][f"workers/{self._loop.worker.worker_index}"] = np.frombuffer(data or b"", np.uint8)
        for server, arrays in enumerate(bodies):
            message = WorkerPaused(
                rank=client.rank,
                location=path,
                skips=data is None,
                body=write_arrays(arrays),
                uploads=self._stage.keys,
                has_values=self._stage.has_values,
                has_optimizer=self._stage.has_optimizer,
            )
            client.control.send_to_server(server, message)
        client.control.wait("all to save a checkpoint", until=lambda: len(self._held.get(path, ())) == len(bodies))
        del self._held[path]

    def _wait_written(self, path: str) -> SaveResult:
        self._client.control.wait("the servers to write a checkpoint", until=lambda: path in self._saved)
        saved = self._saved[path]
        self._saved.clear()  # nobody waits for earlier checkpoints
        return saved

    def _exit_after(self, path: str) -> None:
        """Exit once the checkpoint is written or has failed. Return if it was cancelled."""
        saved = self._wait_written(path)
        if not (saved.path or saved.problem):
            return
        if self._is_first and saved.path:
            text = f"saved to {saved.path}; --checkpoint-dir {shlex.quote(self.config.dir)} resumes from there"
            sys.stderr.write(f"hpcps: {text} (exit code {REQUEUE})\n")
        elif self._is_first:
            sys.stderr.write(f"hpcps: ends without a new checkpoint: {saved.problem}\n")
        interrupts.ignore()
        self.new_data.cancel()
        self._saved_steps = self._loop.metrics.num_steps
        self._close_job()
        raise SystemExit(REQUEUE if saved.path else 1)
