"""A worker's training loop: opens and ends epochs, fetches batch assignments, and changes groups.

    Job, DistributedLoader, DistributedOptimizer ──▶ TrainingLoop ──▶ Steps ──▶ WorkerContext

Calls go in this direction only. Features such as checkpoints attach through `LoopHooks`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import (
    AssignmentRequest,
    BatchAssignment,
    LoaderOpen,
    PositionReport,
    PositionRequest,
)
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.batch_work import BatchWork
from hpcps.worker.client import Array, WorkerClient
from hpcps.worker.context import WorkerContext
from hpcps.worker.epoch import Epoch
from hpcps.worker.interfaces import Fingerprints, LoopHooks, Stepper, WorkerInit

__all__ = ["TrainingLoop"]

logger = logging.getLogger(__name__)

_UPLINK_PREFETCH_STEPS = 8
"""With local steps across racks: an assignment may queue behind a shard that takes several steps on the uplink."""
_UNSPLIT_STEPS = 2
"""Across racks, nothing is requested in advance during the first steps, so that groups can form right after them."""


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
        self._warned_peek = False
        self._latest_groups: tuple[int, list[list[int]]] = -1, []
        """Generation and groups of the latest regrouping that an assignment announced."""
        client.control.register(PositionRequest, self._report_position)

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
        repeats = last is not None and last.peeked
        epoch = Epoch(loader, number, trains=trains, lookahead=lookahead, peeked_before=repeats)
        self._epochs.append(epoch)
        if trains:
            self.metrics.begin_epoch()
        return epoch

    def first_position(self, epoch: Epoch) -> int:
        """Return the position in its order at which an epoch starts: 0, unless the job resumes in it."""
        return max((hook.first_position(epoch.loader, epoch.number) for hook in self.hooks), default=0)

    @property
    def _wants_local_steps_across_racks(self) -> bool:
        """Whether groups with local steps have formed, or may form, on both sides of an uplink."""
        return self.client.has_racks and self.config.wants_local_steps

    @property
    def max_prefetch_steps(self) -> int:
        """The most assignments that this worker ever requests in advance."""
        return max(self.config.data.prefetch_steps, _UPLINK_PREFETCH_STEPS * self._wants_local_steps_across_racks)

    def request_ahead(self, epoch: Epoch, *, depth: int = 0) -> None:
        """Request the next batch of an epoch, and more until ``depth`` (0: the setting) are requested in advance."""
        depth = depth or self.config.data.prefetch_steps
        if epoch.trains and self._wants_local_steps_across_racks:
            if self.client.grouping.period:
                depth = self.max_prefetch_steps
            elif self.metrics.num_steps < _UNSPLIT_STEPS:
                depth = 1
        for _ in range(max(1, depth - (epoch.num_requested - epoch.num_assigned))):
            self.request_assignment(epoch)

    def request_assignment(self, epoch: Epoch, *, leaves_after: int | None = None) -> None:
        """Request the next batch of an epoch, with the measurements since the last request, unless a lease covers it.

        With ``leaves_after``, the worker leaves the epoch after that many batches instead.
        """
        for hook in self.hooks:
            hook.before_request()
        index = epoch.request()
        epoch.unreported_done = None
        epoch.note_lease(self.client.control.peek_assignment(epoch.loader, epoch.number, epoch.num_assigned))
        if leaves_after is not None:
            epoch.leave_index = index
        elif epoch.is_leased(index) and not (epoch.reports_all or self.metrics.ran_out_of_memory):
            epoch.unreported_done = epoch.num_done
            return
        self.client.control.send_to_coordinator(
            AssignmentRequest(
                rank=self.client.rank,
                loader=epoch.loader,
                epoch=epoch.number,
                index=index,
                num_epochs=self.num_epochs,
                done=epoch.num_done if leaves_after is None else leaves_after,
                num_prefetched=epoch.lookahead,
                leaves=leaves_after is not None,
                **self.metrics.take(),
            )
        )

    def take_assignment(self, epoch: Epoch) -> BatchAssignment:
        """Wait for the next batch assignment of an epoch."""
        began_s = time.monotonic()
        assignment = epoch.next_leased()
        if assignment is None:
            with self.metrics.waiting():
                assignment = self.client.control.wait_assignment(epoch.loader, epoch.number, epoch.num_assigned)
        if assignment.groups:
            self._latest_groups = assignment.generation, assignment.groups
        elif self.client.grouping.generation < assignment.generation == self._latest_groups[0]:
            # The groups came with another assignment, possibly of an epoch that the script only peeked at.
            assignment = msgspec.structs.replace(assignment, groups=self._latest_groups[1])
        epoch.on_assignment(assignment, waited_s=time.monotonic() - began_s)
        return assignment

    def preview_assignment(self, epoch: Epoch) -> BatchAssignment:
        """Wait for the next batch assignment of an epoch, and leave it for `take_assignment`."""
        control = self.client.control
        peek = partial(control.peek_assignment, epoch.loader, epoch.number, epoch.num_assigned)
        control.process()
        while (assignment := epoch.next_leased() or peek()) is None:
            with self.metrics.waiting():
                control.wait(f"batch {epoch.num_assigned} of epoch {epoch.number}", until=lambda: peek() is not None)
        return assignment

    def _report_position(self, request: PositionRequest) -> None:
        for epoch in self._epochs:
            if (epoch.loader, epoch.number) == (request.loader, request.epoch):
                epoch.reports_all, done = True, epoch.unreported_done
                if done is not None:
                    report = PositionReport(rank=self.client.rank, loader=epoch.loader, epoch=epoch.number, done=done)
                    self.client.control.send_to_coordinator(report)

    def begin_batch(
        self, epoch: Epoch, assignment: BatchAssignment, *, fetch_s: float, work: BatchWork | None = None
    ) -> None:
        """Make a training batch current; reading it took ``fetch_s``."""
        self.leave_epochs(lambda each: each.exited)
        nested = any(each.trains and each.num_yielded > each.num_done > 0 for each in self._epochs if each is not epoch)
        if not nested:
            self.adopt(assignment)
        for hook in self.hooks:
            hook.before_batch(assignment)
        self.metrics.record_batch()
        self.batch.set(assignment, work, nested=nested)
        self.metrics.begin_batch(fetch_s=fetch_s)

    def adopt(self, assignment: BatchAssignment) -> bool:
        """Change groups if an assignment has another generation; return whether it has. Collective over the workers."""
        if assignment.generation == self.client.grouping.generation:
            if assignment.period != self.client.grouping.period:
                self.client.grouping = replace(self.client.grouping, period=assignment.period)
            return False
        if self.defer_regrouping is not None:
            self.defer_regrouping(assignment)
            return False
        if self.stepper is None:
            self.client.adopt(assignment, refresh=None)
            return True
        groups = [list(group.workers) for group in self.client.grouping.groups]
        self.stepper.leave_group(stays=assignment.groups == groups, num_groups=len(assignment.groups))
        self.client.adopt(assignment, refresh=self.stepper.join_group, has_residuals=self.stepper.has_residuals)
        self.stepper.enter_group()
        return True

    def end_epoch(self, epoch: Epoch) -> None:
        """End an epoch, and adopt the regroupings that the script did not reach: the other workers wait for that."""
        while epoch.has_open_requests:
            self.take_assignment(epoch)
        if epoch in self._epochs:
            self._epochs.remove(epoch)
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
        if epoch.peeked and epoch.peeked_before and epoch.trains and not self._warned_peek:
            self._warned_peek = True
            logger.warning(
                "the script took the first batch of a loader twice without training on it, so it got the same batch;"
                " to draw other batches keep an iterator: it = iter(loader), then next(it)"
            )
        if self.stepper is not None and epoch.trains and not epoch.peeked:
            self.stepper.leave_loop()
            if epoch.num_yielded > epoch.num_done:
                self.stepper.end_batch(epoch.gradients_before)
            self.batch.left_after = epoch.num_yielded
        self.request_assignment(epoch, leaves_after=0 if epoch.peeked else epoch.num_yielded)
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
