"""A worker's training loop: opens and ends epochs, follows the coordinator's plans, and changes groups.

    Job, DistributedLoader, DistributedOptimizer ──▶ TrainingLoop ──▶ Steps ──▶ WorkerContext

Calls go in this direction only. Features such as checkpoints attach through `LoopHooks`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.errors import DataError, early_exit_error
from hpcps.protocol.batch_messages import BatchAssignment, EarlyExit, LoaderOpen, StepReport
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.client import Array, WorkerClient
from hpcps.worker.context import WorkerContext
from hpcps.worker.epoch import BatchWork, Epoch
from hpcps.worker.interfaces import Fingerprints, LoopHooks, Stepper, WorkerInit

__all__ = ["TrainingLoop"]


_UPLINK_PREFETCH_STEPS = 8
"""With local steps across racks: a plan may queue behind a shard that takes several steps on the uplink."""
_UNSPLIT_STEPS = 2
"""Across racks, a worker does not look ahead during the first steps, so that groups can form right after them."""


class TrainingLoop:
    """The training loop of one worker.

    Attributes:
        worker: the objects that the loop shares with the step.
        stepper: runs the optimizers; None until the script creates one.
        hooks: the hooks of the registered features.
        num_epochs: epochs that the script has announced through ``job.epochs``.
        num_loaders: the index of the next loader.
        defer_regrouping: if set, gets the assignments that `adopt` would follow, to change groups at a later point.
        join_loads: takes part in what the first worker has loaded alone; runs at a barrier and at the end.
        export_command: exports the job's checkpoint; empty: it saves none.
        location: the evaluation batch that the script is in, appended to waypoints: some workers may not get it.
    """

    def __init__(
        self,
        client: WorkerClient,
        config: RunConfig,
        *,
        roles: Roles,
        events: EventLog,
        emulated: Device | None = None,
    ) -> None:
        self.worker = worker = WorkerContext(client, config, roles=roles, events=events, emulated=emulated)
        self.client = client
        self.config = config
        self.roles = roles
        self.batch = worker.batch
        self.metrics = worker.metrics
        self.stepper: Stepper | None = None
        self.hooks: list[LoopHooks] = []
        self.num_epochs = self.num_loaders = 0
        self.uses_epochs = False
        """The script has called ``job.epochs``."""
        self.is_interrupted = False
        """The job ends before the script does, as at its time limit."""
        self.defer_regrouping: Callable[[BatchAssignment], None] | None = None
        self.join_loads: Callable[[], None] = lambda: None
        self.export_command = ""
        self.location = ""
        self._epochs = worker.batch.open_epochs
        self._exits: dict[tuple[int, int], list[EarlyExit]] = {}
        """By loader and epoch, which this worker may not have begun yet."""
        client.control.register(BatchAssignment, self._on_plan)
        client.control.register(EarlyExit, self._on_exit)

    # --- epochs ----------------------------------------------------------------------------------------

    def open_loader(
        self, num_samples: int, global_batch: int, *, fingerprints: Fingerprints | None = None, **fields: Any
    ) -> int:
        """Register a loader with the coordinator and return its index. ``fields`` are the others of `LoaderOpen`."""
        message = LoaderOpen(
            rank=self.client.rank, loader=self.num_loaders, num_samples=num_samples, global_batch=global_batch, **fields
        )
        self.num_loaders += 1
        if message.num_features:
            self.metrics.learn_costs(message.num_features)
        self.client.control.send_to_coordinator(message)
        for hook in self.hooks:
            hook.open_loader(message, fingerprints)
        return message.loader

    def wrap_worker_init(self, init: WorkerInit | None) -> WorkerInit | None:
        """Return the function that DataLoader workers run at start in place of the script's."""
        for hook in self.hooks:
            init = hook.wrap_worker_init(init)
        return init

    def begin_epoch(self, loader: int, last: Epoch | None, *, trains: bool, lookahead: int) -> Epoch:
        """Begin the epoch that follows ``last`` of a loader, after ending the epochs that the script left early."""
        if last is not None and trains and last in self._epochs and self.only_peeked(last):
            last.exited = True  # an assumption: its iterator may still exist
        self.leave_epochs(lambda each: each.exited and each.trains <= trains)
        if not trains and self.stepper is not None and self.stepper.groups_differ():
            with self._collective("begins an evaluation, for which the groups merge"):
                if self.stepper.groups_differ():  # unless they have just merged for a reader
                    self.stepper.merge_groups()
        number = last.number + (not last.peeked) if last is not None else 0
        for hook in self.hooks:
            number = max(number, hook.begin_epoch(loader, trains=trains, is_first=last is None))
        epoch = Epoch(loader, number, trains=trains, lookahead=lookahead, peeked_before=bool(last and last.peeked))
        self._epochs.append(epoch)
        if trains:
            self.metrics.begin_epoch()
        return epoch

    def first_position(self, epoch: Epoch) -> int:
        """Return the position in its order at which an epoch starts: 0, unless the job resumes in it."""
        return max((hook.first_position(epoch.loader, epoch.number) for hook in self.hooks), default=0)

    def assignments(self, epoch: Epoch) -> Iterator[BatchAssignment]:
        """Yield this worker's slice of each batch of an epoch."""
        while True:
            splits_at_uplink = self.client.has_racks and epoch.trains and self.config.wants_local_steps
            depth = self.config.data.prefetch_steps
            if splits_at_uplink and self.client.grouping.period:
                depth = max(depth, _UPLINK_PREFETCH_STEPS)
            elif splits_at_uplink and self.metrics.num_steps < _UNSPLIT_STEPS:
                depth = 1
            self.look_ahead(epoch, depth=depth)
            if (assignment := self.wait_assignment(epoch)).end:
                return
            epoch.num_assigned += 1
            yield assignment

    def look_ahead(self, epoch: Epoch, *, depth: int) -> None:
        """Report to the coordinator if that is due, so that it publishes the next ``depth`` batches in time."""
        for hook in self.hooks:
            hook.before_assignment()
        if self.client.channel.num_events:
            self.client.control.process()
        index = epoch.num_assigned + depth - 1
        if epoch.take_report(index) or self.metrics.ran_out_of_memory:
            self._report(epoch, index=index, done=epoch.num_done)

    def wait_assignment(self, epoch: Epoch) -> BatchAssignment:
        """Return the next assignment of an epoch, or its end. Waits only if the plan is late."""
        while (assignment := epoch.next_assignment()) is None:
            self._wait(epoch, lambda: epoch.next_assignment() is not None)
        return assignment

    def _wait(self, epoch: Epoch, until: Callable[[], bool]) -> None:
        began_s = time.monotonic()
        with self.metrics.waiting():
            self.client.control.wait(f"batch {epoch.num_assigned} of epoch {epoch.number}", until=until)
        epoch.waited_s += time.monotonic() - began_s

    def _report(self, epoch: Epoch, **position: Any) -> None:
        report = StepReport(
            rank=self.client.rank,
            loader=epoch.loader,
            epoch=epoch.number,
            length=epoch.length[0],
            epoch_samples=epoch.length[1],
            num_epochs=self.num_epochs,
            num_prefetched=epoch.lookahead,
            **position,
            **self.metrics.take(),
        )
        self.client.control.send_to_coordinator(report)

    def _on_plan(self, plan: BatchAssignment) -> None:
        epoch = next(each for each in self._epochs if (each.loader, each.number) == (plan.loader, plan.epoch))
        epoch.on_plan(plan)

    def _on_exit(self, notice: EarlyExit) -> None:
        self._exits.setdefault((notice.loader, notice.epoch), []).append(notice)
        for epoch in self._epochs:
            self._check_exits(epoch)

    def _check_exits(self, epoch: Epoch) -> None:
        """Raise `DataError` if the script has got a batch that a member of its group has left out."""
        for notice in self._exits.get((epoch.loader, epoch.number), ()):
            if epoch.num_yielded > notice.num_batches and notice.leaver in self.client.group.workers:
                raise early_exit_error(self.client.rank, leaver=notice.leaver, num_batches=notice.num_batches)

    def begin_batch(
        self, epoch: Epoch, assignment: BatchAssignment, *, fetch_s: float, work: BatchWork | None = None
    ) -> None:
        """Make a training batch current; reading it took ``fetch_s``."""
        nested = False
        if len(self._epochs) > 1:
            self.leave_epochs(lambda each: each.exited)
            nested = any(each.trains and each.num_yielded > each.num_done > 0 for each in self._epochs if each != epoch)
        if not nested:
            self.adopt(assignment)
        self._check_exits(epoch)
        for hook in self.hooks:
            hook.before_batch(assignment)
        self.metrics.record_batch()
        self.batch.set(assignment, work, nested=nested)
        self.metrics.begin_batch(fetch_s=fetch_s)

    def adopt(self, assignment: BatchAssignment) -> None:
        """Change groups if an assignment has another generation. Collective over the workers."""
        if assignment.generation == self.client.grouping.generation:
            if assignment.period != self.client.grouping.period:
                self.client.grouping = replace(self.client.grouping, period=assignment.period)
        elif self.defer_regrouping is not None:
            self.defer_regrouping(assignment)
        elif self.stepper is None:
            self.client.adopt(assignment)
        else:
            self.stepper.regroup(assignment)

    def end_epoch(self, epoch: Epoch) -> None:
        """End an epoch, and adopt the regroupings that the script did not reach: the other workers wait for that."""
        if epoch in self._epochs:
            if epoch.exited or epoch.end is None or epoch.num_yielded < epoch.num_published:
                done = 0 if epoch.peeked else max(1, epoch.num_yielded)
                self._report(epoch, index=epoch.num_assigned, done=done, leaves=True, is_exhausted=epoch.is_exhausted)
                self._wait(epoch, lambda: epoch.end is not None)
            epoch.num_assigned = epoch.num_published
            self._epochs.remove(epoch)
            self._exits.pop((epoch.loader, epoch.number), None)
        if epoch.trains and not epoch.peeked:
            for assignment in epoch.regroupings:
                if assignment.generation > self.client.grouping.generation:
                    self.adopt(assignment)
            self.client.end_of_data()

    def only_peeked(self, epoch: Epoch) -> bool:
        """Return True if the script has taken at most the first batch of an epoch, and has not trained on it."""
        return epoch.num_yielded <= 1 and not epoch.num_done and not self._has_trained(epoch)

    def exit_loop(self, epoch: Epoch) -> None:
        """Record that the script left its loop over an epoch early. `leave_epochs` ends the epoch later."""
        epoch.exited = True
        if epoch.trains:
            epoch.trained_last = self._has_trained(epoch)
            self.batch.restore_outer()

    def leave_epochs(self, ends: Callable[[Epoch], bool]) -> None:
        """End the selected epochs early: the script has left their loops, or will not use their iterators again."""
        for epoch in [epoch for epoch in self._epochs if ends(epoch)]:
            self._leave_epoch(epoch)

    def _leave_epoch(self, epoch: Epoch) -> None:
        """End an epoch early.

        The group still needs a step for a batch that the script got and did not train on, unless it only peeked at the
        first one. A batch that it left between backward and step makes no update, and all members must leave it alike.
        """
        epoch.peeked = epoch.exited and self.only_peeked(epoch)
        if epoch.peeked and epoch.peeked_before and epoch.trains:
            self.worker.notices.warn(
                "the script took the first batch of a loader twice without training on it, so it got the same batch;"
                " to draw other batches keep an iterator: it = iter(loader), then next(it)",
                is_local=True,
            )
        if self.stepper is not None and epoch.trains and not epoch.peeked:
            self.stepper.leave_loop()
            if epoch.num_yielded > epoch.num_done:
                self.stepper.end_batch(epoch.gradients_before)
            self.batch.left_after = epoch.num_yielded
        self.end_epoch(epoch)

    def _has_trained(self, epoch: Epoch) -> bool:
        return epoch.trains and self.stepper is not None and self.stepper.num_gradients > epoch.gradients_before

    # --- collectives -----------------------------------------------------------------------------------

    def before_collective(self, what: str) -> None:
        """End the epochs and steps that the script abandoned, so that no worker waits in them, and send a waypoint."""
        self.leave_epochs(lambda epoch: epoch.exited)
        if self.batch.micro is not None and not (self.batch.micro.is_last or self.batch.is_stale):
            raise DataError(
                f"cannot run a collective at rank {self.client.rank}: the script {what} inside the loop over"
                " micro-batches, and workers differ in their number; move the call after that loop"
            )
        if self.stepper is not None:
            self.stepper.before_barrier()
        self.worker.flow.begin_collective(what + self.location)
        if self.stepper is not None:
            self.stepper.meet(what)

    def gather(self, numbers: Sequence[float]) -> Array:
        """Return the numbers of all workers, one row per worker. Collective over the workers."""
        with self._collective("adds up numbers"):
            return self.client.gather(numbers, "the other workers' numbers")

    def gather_bytes(self, data: bytes, what: str) -> list[bytes]:
        """Return the data of all workers; ``what`` is the waypoint. Collective over the workers."""
        with self._collective(what):
            return self.client.gather_bytes(data, "the other workers' tensors")

    @contextmanager
    def _collective(self, what: str) -> Iterator[None]:
        self.before_collective(what)
        self.client.end_of_data()
        self.metrics.pause()
        yield
        self.metrics.resume()

    def finish(self, *, merges_buffers: bool = True) -> None:
        """Flush all pushes, wait for all workers, and pull the final parameters. Collective over the workers."""
        self.leave_epochs(lambda epoch: epoch.exited or epoch.trains)
        self.join_loads()
        for hook in self.hooks:
            hook.before_finish()
        self.before_collective("ends training")
        self.client.end_of_data()
        if self.stepper is not None:
            self.stepper.finish(merges_buffers=merges_buffers)

    def close(self) -> None:
        """Leave the job. Collective over the workers."""
        for hook in self.hooks:
            hook.before_close()
        self.metrics.close_step()
        self.leave_epochs(lambda epoch: True)
        self.join_loads()
        self.before_collective("ends the job")
        self.client.end_of_data()
        if self.stepper is not None:
            self.stepper.before_close(is_interrupted=self.is_interrupted)
        if self.client.registered:
            self.client.wait_responses()
        self.worker.flow.leave()
        last = self.metrics.take()
        self.client.leave(**{name: last[name] for name in ("num_samples", "logged", "sums", "weights")})
        if self.stepper is not None:
            self.stepper.close()
