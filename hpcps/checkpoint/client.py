"""The worker's side of the checkpoint protocol: resumes, saves when the coordinator says so, and exits on request.

It attaches to the loop through `LoopHooks` and message handlers. ``script_state.py`` defines what a worker saves, and
``replay.py`` handles the code that a resumed script runs again.

Training ends with a *final* checkpoint. If the script changes its model afterwards, or never calls ``job.finish``,
closing the job writes one. The job is then marked as *closed*: a later run may train on, but cannot replace the result
without training.
"""

from __future__ import annotations

import logging
import shlex
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol, cast

import msgspec
import numpy as np

from hpcps.checkpoint.data_check import DataCheck
from hpcps.checkpoint.location import choose_directory, write_record
from hpcps.checkpoint.messages import (
    JobClosed,
    ResumeRequest,
    ResumeResponse,
    SaveDecision,
    SaveQuery,
    SaveResult,
    SnapshotStarted,
    StopRequest,
    WorkerPaused,
)
from hpcps.checkpoint.replay import Replay, Script
from hpcps.checkpoint.signals import IgnoreFirstTerm, interrupts
from hpcps.checkpoint.staging import ShardStage
from hpcps.core.config import REQUEUE, CheckpointConfig
from hpcps.errors import ConfigError, DataError, StorageError
from hpcps.protocol.arrays import write_arrays
from hpcps.protocol.batch_messages import BatchAssignment, LoaderOpen
from hpcps.worker.client import Array
from hpcps.worker.epoch import Epoch
from hpcps.worker.interfaces import Fingerprints, LoopHooks, WorkerInit
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["CheckpointClient", "WorkerState"]

logger = logging.getLogger(__name__)


class WorkerState(Script, Protocol):
    """What `CheckpointClient` calls of `ScriptState`, which documents the methods and needs torch."""

    @property
    def num_steps(self) -> int: ...
    def start(self) -> None: ...
    def check_savable(self) -> None: ...
    def check_schedulers(self) -> None: ...
    def digest(self) -> tuple[int, int]: ...
    def digest_weights(self) -> int: ...
    def publish_edits(self, *, has_stepped: bool) -> None: ...
    def save(self, stage: ShardStage, *, between_epochs: bool, loop: dict[str, Any]) -> bytes | None: ...
    def restore(self, data: bytes) -> dict[str, Any]: ...
    def start_from(self, path: str) -> None: ...


class _Mark(NamedTuple):
    """Two equal marks of a worker mean that a second final checkpoint would add nothing."""

    num_steps: int
    epoch: int
    weights: int
    rest_of_model: int


class CheckpointClient(LoopHooks):
    """Checkpoints of one worker. It registers itself with the loop.

    Args:
        loop: this worker's training loop.
        close_job: closes the job before the process exits early.

    Attributes:
        loop: the argument.
        config: the settings in force; nothing is saved without a directory.
        named: the settings that the user has set, even if to their defaults.
        objects: the script's objects that are saved too, by name.
        state: saves and restores the script; None until the script creates an optimizer.
        replay: leads a resumed script back to the place of the checkpoint.
        data: refuses data that differs from the checkpoint's.
        knows_position: the script has asked for its step or epoch, so it may count on from there after a resume.
        has_skipped: it has computed no gradient for its latest batch.
    """

    def __init__(self, loop: TrainingLoop, *, close_job: Callable[[], None]) -> None:
        self.config = loop.config.checkpoint
        self.named: frozenset[str] = frozenset()
        self.objects: dict[str, Any] = {}
        self.state: WorkerState | None = None
        self.replay = Replay(loop, lambda: self._state)
        self.data = DataCheck(loop, self.replay, lambda: self._state.num_steps)
        self.knows_position = False
        self.has_skipped = False
        self.loop = loop
        self._client = loop.client
        self._close_job = close_job
        self._is_first = loop.worker.worker_index == 0
        self._found: ResumeResponse | None = None
        """The checkpoint that the job has resumed from; None: it has not searched yet."""
        self._mark: _Mark | None = None
        """The state at the start, or in the last final checkpoint; None: this worker does not save."""
        self._is_closed = False
        """The job has resumed from the result of a closed run, and has not trained since."""
        self._final_weights: int | None = None
        """`_Mark.weights` of the last final checkpoint. A resume restores its values, but not a dtype that they got."""
        self._is_edited = False
        """The script has changed the weights after its training, so they are no state of that run."""
        self._would_repeat = False
        """It has resumed where only ``job.epochs`` or `knows_position` keeps the script from training again."""
        self._warm_state: WorkerState | None = None
        """The state that got the warm start. A further optimizer replaces it, and resets the servers."""
        self._is_checked = False
        """The first step of the current loop over ``job.epochs`` has passed `before_step`."""
        self._has_finished = False
        """The script has called ``job.finish`` within that loop."""
        self._reads_ahead = False
        """The script took a second batch before it trained on the first, so it may hold batches that count as used."""
        self._scores: list[tuple[float, float]] = []
        """What this epoch has logged under the name in ``keep_best``: weighted value, and weight."""
        self._left_weights: int | None = None
        """The weights to which those belong, if the script has left its loop, after which it may load others."""
        self._stage = ShardStage(loop.client)
        self._num_queries = 0
        self._held: dict[str, set[int]] = {}
        """Per checkpoint path, the servers that have taken their snapshot."""
        self._results: dict[str, SaveResult] = {}
        control = loop.client.control
        control.register(SnapshotStarted, lambda held: self._held.setdefault(held.location, set()).add(held.server))
        control.register(SaveResult, lambda result: self._results.update({result.location: result}))
        loop.hooks.append(self)
        loop.worker.flow.on_no_loader.append(self._on_no_loader)

    @property
    def _state(self) -> WorkerState:
        return cast(WorkerState, self.state)

    # --- called by Job ---------------------------------------------------------------------------------

    def configure(self, directory: str, objects: dict[str, Any], wanted: Mapping[str, object]) -> None:
        """Apply the arguments of ``job.checkpoint`` where the run's settings give no value."""
        given = self.config
        directory = choose_directory(given, directory, is_open=self._found is not None, warns=self._is_first)
        own = {name: each for name, each in wanted.items() if each and not self._is_set(name)}
        self.config = given.replace(dir="" if self.loop.config.capacity.purpose.stops_script else directory, **own)
        self.objects = self.loop.worker.registered = objects
        if not self.config.dir:
            logger.info("nothing is saved: neither job.checkpoint nor --checkpoint-dir names a directory")

    def _is_set(self, name: str) -> bool:
        value = getattr(self.config, name)
        return bool(value) and (f"checkpoint.{name}" in self.named or value != getattr(CheckpointConfig(), name))

    def resume(self) -> bool:
        """Resume from the latest checkpoint, or else start from another job's, once. Collective over the workers.

        Returns: whether this call has resumed.

        Raises:
            ConfigError: the checkpoint does not fit the script, ``start_from`` is unusable, or an object cannot be
                saved.
        """
        if self.state is None:
            return False
        resumes = self._found is None and bool(self.config.dir) and self._resume_own()
        path = self.config.start_from
        if path and not (self._found and self._found.path) and self.state is not self._warm_state:
            if self.state.num_steps:
                raise ConfigError(f"cannot start from {path}: training has begun; call job.checkpoint() earlier")
            self.loop.before_collective("starts from another job")
            self.state.start_from(path)
            self._warm_state = self.state
        return resumes

    def _resume_own(self) -> bool:
        config = self.config
        state = self._state
        state.start()
        interrupts.install()
        self.loop.before_collective("looks for a checkpoint")
        request = ResumeRequest(
            rank=self._client.rank,
            directory=config.dir,
            every_steps=config.every_steps,
            every_s=config.every_s,
            keep=config.keep,
        )
        found = self._client.control.ask(request, ResumeResponse, "the servers to read a checkpoint")
        if found.refusal:
            raise ConfigError(found.refusal)
        if self._is_first:
            write_record(config, resumed=bool(found.path))
        self.loop.export_command = f"hpcps ckpt export {shlex.quote(config.dir)} model.safetensors --trained-rows"
        self.data.prepare(config.dir)
        if found.path:
            saved = state.restore(found.script_state)
            self.replay.resume(saved.get("replay"), found.loaders)
            is_final = saved.get("replay", {}).get("place") == "end"
            self.data.resume(saved, is_finished=is_final)
            self._is_closed = is_final and found.is_closed
            self._is_edited = saved.get("is_edited", False)
            self._final_weights = saved.get("final_weights")
            self.knows_position = not is_final and saved.get("knows_position", True)
            self._would_repeat = self._is_closed or (is_final and not self.replay.is_waiting)
        else:
            state.check_savable()
        self._found = msgspec.structs.replace(found, script_state=b"")
        self._mark = self._take_mark()
        return bool(found.path)

    def begin_script_loop(self, count: int) -> None:
        """Resume, and announce a loop over so many epochs. Collective over the workers.

        Raises:
            ConfigError: the script has overwritten the weights that the job has resumed from.
            DataError: a finished job would skip these epochs on other data.
        """
        loop = self.loop
        self.resume()
        keeps_edits = self.replay.is_waiting and not self.replay.is_held
        if keeps_edits and self._mark is not None and self._take_mark().weights != self._mark.weights:
            raise ConfigError(
                f"cannot resume from {self.config.dir}: the script has changed the restored weights before job.epochs;"
                " load or initialize them before job.checkpoint, or only if that returns False"
            )
        is_first_loop = not loop.uses_epochs
        has_stopped = self.replay.begin_loop(count)
        self._is_checked = self._has_finished = False
        self._check_scores()
        if count and loop.metrics.epoch >= loop.num_epochs:
            self.data.skip_epochs(are_last=loop.metrics.epoch == loop.num_epochs)
            text = "is already complete; increase the count, or use another checkpoint directory"
            if has_stopped:
                text = f"has stopped early in epoch {loop.num_epochs + 1}; to train on, use --start-from"
            if is_first_loop and self._is_first:
                sys.stderr.write(f"hpcps: job.epochs({count}) {text}\n")

    def before_script_epoch(self, number: int) -> None:
        """Save before an epoch of ``job.epochs`` if a checkpoint is due. Collective over the workers."""
        if self._mark is not None and self._found is not None:
            loop = self.loop
            interrupts.install()
            loop.leave_epochs(lambda epoch: epoch.exited)
            self.before_assignment()
            score = self._mean_score()
            self._scores.clear()
            loop.worker.flow.send_waypoint(f"begins epoch {number + 1}")
            decision = self._query(score, is_final=False)
            loop.num_loaders = max(loop.num_loaders, self._found.first_loader)
            self.replay.begin_script_epoch(number)
            self._is_closed = False  # also on a worker that gets no batch
            self._save(decision.path, "epoch", exits=decision.exits)

    def note_logged(self, values: Mapping[str, float]) -> None:
        """Note the value by which the best checkpoint is chosen, weighted as ``job.log`` weights it."""
        name = self.config.keep_best.partition(":")[2]
        if name in values and self._mark is not None and self.replay.in_epoch:
            self._scores.append((self.loop.batch.weight * values[name], self.loop.batch.weight))

    def leave_script_loop(self) -> None:
        """The script has left its loop over ``job.epochs`` early."""
        self.replay.leave_loop()
        if self._scores:
            self._left_weights = self._state.digest_weights()

    def finish(self) -> None:
        """End training, and wait for a final checkpoint. If that fails, `close` tries again. Collective."""
        self._check_scores()
        self.loop.finish(merges_buffers=not self._is_closed)
        if self._mark is None:
            return
        in_epoch = self.replay.in_epoch
        goes_on = in_epoch and self._has_finished  # an earlier call did not end this loop, so this one need not
        self._has_finished = in_epoch
        is_changed, is_blocked = self._any(
            self._take_mark() != self._mark, self.replay.is_replaying, what="ends training"
        )
        if is_changed and not (is_blocked or goes_on or self._is_closed):
            problem = self._save_final()
            if problem and self._is_first:
                logger.warning("cannot write the final checkpoint: %s; trying again when the job closes", problem)
        if not in_epoch:  # within one, a signal must not end a job whose checkpoint says too early that it has finished
            interrupts.restore()

    def close(self) -> StorageError | None:
        """Save the model as the script has left it. Returns the error if it is in no checkpoint. Collective."""
        if self._mark is None:
            return None
        loop = self.loop
        loop.leave_epochs(lambda epoch: True)
        loop.join_loads()
        self._check_scores()
        mark = self._take_mark()
        # The first worker's weights are saved; another may load its own average, which differs from them.
        is_edited = self._is_first and mark.weights not in (self._mark.weights, self._final_weights)
        is_changed, is_edited, is_replaying = self._any(
            mark != self._mark or bool(self._scores), is_edited, self.replay.is_replaying, what="ends the job"
        )
        problem = ""
        if is_edited and (is_replaying or self._is_closed):
            problem = (
                "the script has changed its weights without training, and they would replace the result of an earlier"
                " run; register what it loads, such as its best weights, with job.checkpoint, or use another directory"
                " and --start-from"
            )
        elif is_changed and not is_replaying:
            if is_edited and 0 < mark.num_steps == self._mark.num_steps:
                self._is_edited = True
            loop.finish(merges_buffers=False)
            problem = (failure := self._save_final()) and f"{failure}; once that is fixed, the same command resumes"
        interrupts.name = ""  # the job ends anyway
        interrupts.restore()
        if problem:
            return StorageError(f"cannot save the final model to {self.config.dir}: {problem}")
        if self._is_first and not is_replaying:
            self._client.control.send_to_coordinator(JobClosed(rank=self._client.rank))
        return None

    # --- hooks -----------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Refuse an optimizer step that a resumed job would not make alike.

        Raises:
            ConfigError: a scheduler is not saved, the script has no place at which it could resume, or it trains
                on in the epoch in which it has logged the value of ``keep_best``.
            DataError: the script trains again on what its checkpoint has trained on.
        """
        if not self.config.dir:
            return
        if self._scores:
            raise ConfigError(
                f"cannot keep the best checkpoint by {self.config.keep_best}: a step follows that value in its epoch,"
                " so no checkpoint has its weights; log it after the last step of the epoch"
            )
        self.replay.before_step()
        if self._is_checked:
            return
        if self._found is None:
            raise ConfigError(
                f"cannot save the job to {self.config.dir}: the script trains without job.epochs and without a"
                " DistributedLoader; write for epoch in job.epochs(n), or call job.checkpoint() and count from"
                " job.num_steps"
            )
        if self._is_edited:
            raise ConfigError(
                f"cannot continue the run of {self._found.path}: its script has changed the weights after training, as"
                " by loading the best ones; to train on from that model, use another directory and --start-from"
            )
        has_counters = any(isinstance(each, dict) for each in self.objects.values()) and not self._is_closed
        is_led = self.replay.in_epoch or self.knows_position or has_counters
        if self._would_repeat and not is_led:
            raise DataError(
                f"cannot resume from {self._found.path}: the script counts its epochs or steps from 0 again, and would"
                " repeat its training; write for epoch in job.epochs(n), or count from job.num_steps. To train on from"
                " that model, use another directory and --start-from"
            )
        self._state.check_schedulers()
        self._is_checked = True
        self._is_closed = self._would_repeat = False

    def open_loader(self, loader: LoaderOpen, fingerprints: Fingerprints | None) -> None:
        if loader.trains:
            self.data.add(loader, fingerprints)

    def restores(self, source: object) -> bool:
        return any(source is each for each in self.objects.values())

    def admits_edit(self) -> bool:
        return not self.replay.is_held

    def skips_epoch(self, loader: int) -> bool:
        self.resume()
        return self.replay.skips_pass(loader)

    def begin_epoch(self, loader: int, *, trains: bool, is_first: bool) -> int:
        self.resume()
        if trains and self.config.dir:
            interrupts.install()
        if trains and self._mark is not None:
            self.replay.before_order()
        number = self.replay.first_epoch(loader)
        is_unled = bool(number) and is_first and trains and not self.loop.uses_epochs
        self._would_repeat = self._would_repeat or is_unled
        if is_unled and self._is_first:
            logger.warning(
                "resuming in epoch %d, but the script counts epochs by itself: write for epoch in job.epochs(n), which"
                " starts at that epoch too, or count from job.num_steps",
                number + 1,
            )
        return number

    def first_position(self, loader: int, epoch: int) -> int:
        return self.replay.first_position(loader, epoch)

    def begin_pass(self, epoch: Epoch) -> None:
        if self._mark is None:
            return
        resumes = epoch.first_index > 0 and not (self.replay.is_waiting or self.replay.expects_peek)
        self.data.begin_pass(epoch.loader, resumes=resumes)
        self.replay.begin_pass()
        if resumes and self._is_first:
            caveat = ". Without job.epochs, the script's changes since job.checkpoint are undone"
            logger.warning(
                "resuming in mid-epoch, after %d batches: enumerate(loader) counts from 0 again, so take the number of"
                " a batch from loader.batch_index%s",
                epoch.first_index,
                "" if self.replay.in_epoch else caveat,
            )

    def end_pass(self, *, peeked: bool) -> None:
        if self._mark is not None:
            self.replay.end_pass(peeked=peeked)

    def before_finish(self) -> None:
        self.replay.before_finish()
        if self._mark is not None:
            self._state.publish_edits(has_stepped=self._state.num_steps != self._mark.num_steps)

    def wrap_worker_init(self, init: WorkerInit | None) -> WorkerInit | None:
        return IgnoreFirstTerm(init) if self.config.dir else init

    def before_assignment(self) -> None:
        if interrupts.name:
            rank = self._client.rank
            self._client.control.send_to_coordinator(StopRequest(rank=rank, reason=f"{interrupts.name} at rank {rank}"))
            interrupts.name = ""

    def before_batch(self, assignment: BatchAssignment) -> None:
        self.replay.before_batch(assignment.index)
        if assignment.index == 1:
            self._reads_ahead = self.has_skipped
        self.has_skipped = False
        self._save(assignment.checkpoint_location, "batch", exits=assignment.exits)

    def _on_no_loader(self) -> None:
        """Without a loader a job can be saved only between the epochs of ``job.epochs``, and at its end."""
        has_epochs = self.loop.uses_epochs
        if not has_epochs:
            interrupts.restore()
        if self._mark is not None and self._is_first:
            when = "between two epochs only" if has_epochs else "at its end only"
            remedy = "" if has_epochs else ", and counts epochs by itself; write for epoch in job.epochs(n)"
            logger.warning("the job is saved %s: its script reads batches without a DistributedLoader%s", when, remedy)

    # --- protocol --------------------------------------------------------------------------------------

    def _take_mark(self) -> _Mark:
        return _Mark(self._state.num_steps, self.loop.metrics.epoch, *self._state.digest())

    def _any(self, *flags: bool, what: str) -> list[bool]:
        """Return for each flag whether any worker has set it. Collective over the workers."""
        return [any(each) for each in zip(*self.loop.gather_bytes(bytes(flags), what), strict=True)]

    def _check_scores(self) -> None:
        """Drop the scores of weights that the script has replaced since it left its loop."""
        if self._left_weights is not None and self._left_weights != self._state.digest_weights():
            self._scores.clear()
        self._left_weights = None

    def _mean_score(self) -> float | None:
        """The mean of all workers' scores; None if there is no finite one. Collective over the workers."""
        if not self.config.keep_best:
            return None
        total, weight = self.loop.gather([*map(sum, zip((0.0, 0.0), *self._scores, strict=True))]).sum(axis=0)
        return float(total / weight) if weight and np.isfinite(total) else None

    def _query(self, score: float | None, *, is_final: bool) -> SaveDecision:
        """Ask the coordinator whether, and where, to save between two epochs or at the end of training."""
        self._num_queries += 1
        query = SaveQuery(
            rank=self._client.rank,
            index=self._num_queries,
            num_steps=self.loop.metrics.num_steps,
            is_final=is_final,
            in_epoch=self.replay.in_epoch,
            keep_best=self.config.keep_best,
            score=score,
        )
        what = "the other workers to end training" if is_final else "the next epoch"
        return self._client.control.ask(query, SaveDecision, what)

    def _save_final(self) -> str:
        """Save the end of training, and wait for the result. Returns why it has failed; empty: it has not."""
        self._results.clear()
        mark = self._take_mark()
        self._final_weights = mark.weights
        location = self._query(self._mean_score(), is_final=True).path
        self._save(location, "end", exits=False)
        result = self._wait_written(location)
        if not (location and result.path):
            return result.problem or "a worker is in the middle of a step"
        self._mark = mark
        self._scores.clear()
        return ""

    def _save(self, path: str, place: str, *, exits: bool) -> None:
        """Take part in the checkpoint at ``path``, if there is one; then exit if the coordinator ends this attempt.

        `Replay.describe` lists the places.
        """
        if path and self.state is not None and self.loop.stepper is not None:
            self.loop.stepper.flush()
            loop = {
                "replay": self.replay.describe(place),
                "knows_position": self.knows_position,
                "is_edited": self._is_edited,
                "final_weights": self._final_weights,
                **self.data.describe(),
            }
            is_early = self.replay.is_replaying or (
                place == "batch" and (self._reads_ahead or not self.state.num_steps)
            )
            self._stage.begin(path)
            data = None if is_early else self.state.save(self._stage, between_epochs=place != "batch", loop=loop)
            self._client.end_of_data()
            self._client.wait_responses()
            self._pause(path, data)
            self._stage.send()  # only now, because the pause would wait behind it on a slow link
        if exits and self.loop.config.capacity.purpose.stops_script:
            self._exit(0)
        if exits and (result := self._wait_written(path)).path:
            if self._is_first:
                text = f"saved to {result.path}; --checkpoint-dir {shlex.quote(self.config.dir)} resumes from there"
                sys.stderr.write(f"hpcps: {text} (exit code {REQUEUE})\n")
            self._exit(REQUEUE)
        elif exits and result.problem:  # else it was skipped, and is tried again at a later batch
            if self._is_first:
                sys.stderr.write(f"hpcps: ends without a new checkpoint in {self.config.dir}: {result.problem}\n")
            self._exit(1)

    def _pause(self, path: str, data: bytes | None) -> None:
        """Send this worker's state and residuals, and wait for the servers' snapshots. Collective over the workers.

        No push may be outstanding. ``data`` is None to cancel the checkpoint, as in the middle of a step.
        """
        client = self._client
        compression = self._client.compression
        bodies: list[dict[str, Array]] = [{} for _ in client.roles.servers]
        for shard in client.own_shards():
            if compression.may_have_residual(shard):
                residual = compression.peek_residual(shard)
                if residual is not None:
                    bodies[shard.server][f"shards/{shard.key}/owed"] = residual
        bodies[0][f"workers/{self.loop.worker.worker_index}"] = np.frombuffer(data or b"", np.uint8)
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
        self._client.control.wait("the servers to write a checkpoint", until=lambda: path in self._results)
        result = self._results[path]
        self._results.clear()  # nobody waits for earlier checkpoints
        return result

    def _exit(self, code: int) -> None:
        """End the job before its script has finished."""
        interrupts.ignore()
        self._mark = None
        self.loop.is_interrupted = True
        self._close_job()
        raise SystemExit(code)
