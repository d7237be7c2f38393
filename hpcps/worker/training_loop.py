"""A worker's way through its job: which epochs it is in, and that all workers take the same way.

Loaders and optimizers work with this; what a script sees is in ``job.py``.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, TypeAlias

from hpcps.checkpoint.client import pause, recover
from hpcps.checkpoint.config import REQUEUE
from hpcps.checkpoint.messages import AskEnd, AskPlace, Place
from hpcps.checkpoint.signals import interrupts
from hpcps.core.config import RunConfig
from hpcps.core.emulation import worker_device
from hpcps.core.plan import Roles
from hpcps.errors import DataError
from hpcps.protocol.control import AssignmentRequest, BatchAssignment, LoaderOpen, Waypoint
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.batch_work import BatchWork
from hpcps.worker.client import Array, WorkerClient
from hpcps.worker.epoch import Epoch
from hpcps.worker.interfaces import Stepper
from hpcps.worker.step_metrics import StepMetrics

__all__ = ["TrainingLoop", "WorkerEpoch"]

logger = logging.getLogger(__name__)

WorkerEpoch: TypeAlias = Epoch[BatchWork | None]


class TrainingLoop:
    """The course of one worker.

    Args:
        client: this worker's end.
        config: the run's settings.
        roles: who serves and who works.
        events: where events go.
    """

    def __init__(self, client: WorkerClient, config: RunConfig, *, roles: Roles, events: EventLog) -> None:
        self.client = client
        self.config = config
        self.roles = roles
        self.rank = client.rank
        self.num_workers = len(roles.workers)
        self.worker_index = roles.workers.index(client.rank)
        self.metrics = StepMetrics(
            client,
            events,
            num_servers=0 if roles.embedded else len(roles.servers),
            device=worker_device(config.emulate, self.worker_index),
        )
        self.stepper: Stepper | None = None
        self.num_epochs = 0
        """Epochs that the script announced."""
        self.place = ""
        """Where in an evaluation the script is: a batch may have no samples for some workers."""
        self.checkpoints = config.checkpoint
        """Where the job is saved, and what it goes on from; without a folder it is not."""
        self.close_job: Callable[[], None] = self.close
        """Ends all that the script holds of the job."""
        self.kept: dict[str, Any] = {}
        """What else of the script is saved, by name."""
        self._recovers = True
        self._saved_steps = 0
        """Steps that the script had made when it was last saved for its end, or went on from a checkpoint."""
        self._first_epochs: list[int] = []
        """By loader, where an earlier life of the job ended."""
        self._skips: list[int] = []
        """By loader, epochs that the script begins again, and that an earlier life of it had ended."""
        self._num_asked = 0
        """Times that it asked whether all is to be saved between two epochs."""
        self._num_loaders = self._first_loader = 0
        """Loaders that the script made; the first one of the epoch that it begins again has this number."""
        self._epochs: list[WorkerEpoch] = []
        """Those that are not over."""
        self._warned_again = False
        self._num_waypoints = 0
        self._told_groups: tuple[int, list[list[int]]] = -1, []
        """The newest groups that this worker was told of, after their generation."""
        self._told_epoch = (-1, -1)
        """Loader and epoch that the others know this worker to train in."""

    # --- epochs ----------------------------------------------------------------------------------------

    def open_loader(
        self,
        num_samples: int,
        global_batch: int,
        *,
        trains: bool,
        costs: str = "",
        num_features: int = 0,
        samples: str = "",
    ) -> int:
        """Make a loader known; returns its index."""
        index = self._num_loaders
        self._num_loaders += 1
        if num_features:
            self.metrics.learn_costs(num_features)
        self.client.control.send_to_coordinator(
            LoaderOpen(
                rank=self.rank,
                loader=index,
                num_samples=num_samples,
                global_batch=global_batch,
                trains=trains,
                costs=costs,
                num_features=num_features,
                samples=samples,
            )
        )
        return index

    def begin_epoch(self, loader: int, last: WorkerEpoch | None, *, trains: bool, held: int) -> WorkerEpoch:
        """The epoch after the last one of a loader begins; those that the script left early end here."""
        if last is not None and trains and last in self._epochs and self.only_looks(last):
            last.left = True  # as far as one can tell: its iterator may still be there
        self.leave_epochs(lambda each: each.left and each.trains <= trains)
        self.recover()
        if trains and self.checkpoints.dir:
            interrupts.watch()
        begin = self._first_epochs[loader] if loader < len(self._first_epochs) else 0
        if begin and last is None and not self.num_epochs and self.worker_index == 0:
            logger.warning(
                "goes on in epoch %d, but the script counts epochs by itself: write for epoch in job.epochs(n), which"
                " begins there too, or count from job.num_steps",
                begin + 1,
            )
        number = max(begin, last.number + (not last.looked)) if last is not None else begin
        epoch: WorkerEpoch = Epoch(loader, number, trains=trains, held=held, again=last is not None and last.looked)
        self._epochs.append(epoch)
        if trains:
            self.metrics.begin_epoch()
        return epoch

    def request_assignment(self, epoch: WorkerEpoch, *, leaves_after: int | None = None) -> None:
        """Ask for the next batch of an epoch and report what was measured since the last request.

        Args:
            epoch: the epoch.
            leaves_after: if given, this worker takes no other: its script wanted so many.
        """
        self._tell_signal()
        self.client.control.send_to_coordinator(
            AssignmentRequest(
                rank=self.rank,
                loader=epoch.loader,
                epoch=epoch.number,
                index=epoch.ask(),
                num_epochs=self.num_epochs,
                done=epoch.done if leaves_after is None else leaves_after,
                held=epoch.held,
                leaves=leaves_after is not None,
                **self.metrics.take(),
            )
        )

    def take_assignment(self, epoch: WorkerEpoch) -> BatchAssignment:
        """Wait for the next order of an epoch."""
        began_s = time.monotonic()
        order = self.client.control.wait_assignment(epoch.loader, epoch.number, epoch.ordered)
        if order.groups:
            self._told_groups = order.generation, order.groups
        elif self.client.grouping.generation < order.generation == self._told_groups[0]:
            order = replace(order, groups=self._told_groups[1])  # they came with another one, perhaps of a mere look
        epoch.take(order, waited_s=time.monotonic() - began_s)
        return order

    def begin_batch(
        self, epoch: WorkerEpoch, order: BatchAssignment, *, fetch_s: float, work: BatchWork | None = None
    ) -> None:
        """A batch to train on is in the script's hands.

        Args:
            epoch: of the batch.
            order: what the batch is.
            fetch_s: what reading it took.
            work: what its samples cost; None: all cost the same.
        """
        self.leave_epochs(lambda each: each.left)
        beside = any(each.trains and each.given > each.done > 0 for each in self._epochs if each is not epoch)
        if not beside:
            self.adopt(order)
        self._save(order.save, ends=order.ends)
        self.metrics.begin_batch(order, fetch_s=fetch_s, work=work, beside=beside)

    def begin_gradient(self) -> BatchAssignment | None:
        """The script computes a gradient. Returns: the batch that it is of, None outside of a loop over batches."""
        in_loop = any(each.trains and each.given > each.done and not each.used for each in self._epochs)
        if self.metrics.order is not None and not in_loop:
            self.metrics.leave_loops()
        return self.metrics.order

    def adopt(self, order: BatchAssignment) -> bool:
        """Change groups if an order belongs to a new grouping; True if it did. Collective over the workers."""
        if order.generation == self.client.grouping.generation:
            return False
        if self.stepper is not None:
            groups = [list(group.workers) for group in self.client.grouping.groups]
            self.stepper.leave_group(stays=order.groups == groups, num_groups=len(order.groups))
        self.client.adopt(order, refresh=self.stepper.join_group if self.stepper is not None else None)
        if self.stepper is not None:
            self.stepper.enter_group()
        return True

    def end_epoch(self, epoch: WorkerEpoch) -> None:
        """An epoch is over. Groups that it was to end with, and did not come to, are joined now: the others wait."""
        while epoch.waits:
            self.take_assignment(epoch)
        if epoch in self._epochs:
            self._epochs.remove(epoch)
        if epoch.trains and not epoch.looked:
            for order in epoch.news:
                if order.generation > self.client.grouping.generation:
                    self.adopt(order)
            self.client.end_of_data()

    def only_looks(self, epoch: WorkerEpoch) -> bool:
        """True while the script has made nothing of the first batch of an epoch."""
        used = epoch.trains and self.stepper is not None and self.stepper.num_uses > epoch.uses
        return epoch.given <= 1 and not epoch.done and not used

    def leave_loop(self, epoch: WorkerEpoch) -> None:
        """The script left a loop before its end; inside of another one the batch of that is at hand again."""
        epoch.left = True
        if epoch.trains:
            epoch.used = self.stepper is not None and self.stepper.num_uses > epoch.uses
            self.metrics.leave_batch()

    def leave_epochs(self, ends: Callable[[WorkerEpoch], bool]) -> None:
        """End some epochs before their end: the script left them, or will not come back to its iterators of them."""
        for epoch in [epoch for epoch in self._epochs if ends(epoch)]:
            self._leave_epoch(epoch)

    def _leave_epoch(self, epoch: WorkerEpoch) -> None:
        """End an epoch before its end.

        A batch that the script got and made nothing of owes the group a step, unless it was only a look at the first.
        One that it left between backward and step is dropped: it must have been so on all members.
        """
        epoch.looked = epoch.left and self.only_looks(epoch)
        if epoch.looked and epoch.again and epoch.trains and not self._warned_again:
            self._warned_again = True
            logger.warning(
                "the script took the first batch of a loader twice, and trained on it neither time, so it got the same"
                " one; to draw other batches keep an iterator: it = iter(loader), then next(it)"
            )
        if self.stepper is not None and epoch.trains and not epoch.looked:
            self.stepper.drop_summed()
            if epoch.given > epoch.done:
                self.stepper.end_batch(epoch.uses)
        self.request_assignment(epoch, leaves_after=0 if epoch.looked else epoch.given)
        self.end_epoch(epoch)

    # --- checkpoints -----------------------------------------------------------------------------------

    def recover(self) -> bool:
        """Before the first epoch: go on from the newest checkpoint. Collective. Returns whether there is one."""
        if not (self._recovers and self.checkpoints.dir and self.stepper is not None):
            return False
        self._recovers = False
        interrupts.watch()
        self.meet("looks for a checkpoint")
        found = recover(self.client, self.checkpoints)
        if found.path:
            self._first_epochs, self._skips, self._first_loader = found.epochs, found.skips, found.first_loader
            self.stepper.resume_from(found.body)
            self._saved_steps = self.metrics.num_steps
        else:
            self.stepper.begin_to_save()
        return bool(found.path)

    def skips(self, loader: int) -> bool:
        """True if an earlier life of the script had ended the epoch of a loader that this one begins again."""
        self.recover()
        skips = loader < len(self._skips) and self._skips[loader] > 0
        if skips:
            self._skips[loader] -= 1
        return skips

    def open_epoch(self, number: int) -> None:
        """An epoch of the script is about to begin: all is saved first if it is time. Collective over the workers."""
        if self.checkpoints.dir and not self._recovers:
            interrupts.watch()
            self.leave_epochs(lambda epoch: epoch.left)
            self._tell_signal()
            self._tell(f"begins epoch {number + 1}")
            place = self._ask_place(over=False)
            self._num_loaders = max(self._num_loaders, self._first_loader)
            self._save(place.path, ends=place.ends, between_epochs=True)

    def _ask_place(self, *, over: bool) -> Place:
        self.client.control.send_to_coordinator(
            AskPlace(rank=self.rank, index=self._num_asked, num_steps=self.metrics.num_steps, over=over)
        )
        self._num_asked += 1
        return self.client.control.wait_place("the other workers to end training" if over else "the next epoch")

    def _tell_signal(self) -> None:
        """Somebody wants the job to end."""
        if interrupts.name:
            self.client.control.send_to_coordinator(
                AskEnd(rank=self.rank, why=f"{interrupts.name} at rank {self.rank}")
            )
            interrupts.name = ""

    def _end_early(self, place: str) -> None:
        """The job was saved to go on in another life, or cannot be: this one ends."""
        saved = self.client.control.wait_saved(place)
        if not (saved.path or saved.problem):
            return
        if self.worker_index == 0 and saved.path:
            text = f"saved to {saved.path}; --checkpoint-dir {self.checkpoints.dir} goes on from there"
            sys.stderr.write(f"hpcps: {text} (exit code {REQUEUE})\n")
        elif self.worker_index == 0:
            sys.stderr.write(f"hpcps: ends without a new checkpoint: {saved.problem}\n")
        interrupts.ignore()
        self._saved_steps = self.metrics.num_steps
        self.close_job()
        raise SystemExit(REQUEUE if saved.path else 1)

    def _save(self, place: str, *, ends: bool, between_epochs: bool = False) -> None:
        """Let everything be saved as it stands before the batch at hand, or between two epochs, if there is a place."""
        if place and self.stepper is not None:
            own = self.stepper.save(between_epochs=between_epochs)
            self.client.end_of_data()
            self.client.wait_responses()
            pause(self.client, place, own)
        if ends and self.config.capacity.probe:
            self.close_job()
            raise SystemExit(0)
        if ends:
            self._end_early(place)

    # --- the same way for all --------------------------------------------------------------------------

    def begin_step(self, num_steps: int, options: Callable[[], Sequence[float]]) -> None:
        """This worker is about to wait for its group; in the first step of an epoch the others learn where it is.

        Args:
            num_steps: steps that its script made.
            options: gives the optimizer's numbers, the same on all workers with as many steps.

        Raises:
            DataError: groups have changed since the script got the batch.
        """
        order = self.metrics.order
        if order is None:
            if (
                self.config.capacity.probe
                and num_steps >= self.config.capacity.settle_steps
                and not self.metrics.num_samples
            ):
                raise DataError(
                    f"cannot probe the script: it made {num_steps} steps on batches that it reads by itself, need those"
                    " of a DistributedLoader, which times them; train by one"
                )
            if num_steps == 0 and not self.num_epochs:
                interrupts.leave()
            if num_steps == 0 and self.worker_index == 0:
                self._say_unheard()
            return
        if order.generation > self.client.grouping.generation:
            raise DataError(
                f"cannot train on two loaders at once at rank {self.rank}: groups are changing; run one to its end"
                " before the other, or set grouping.regroup=false",
                rank=self.rank,
            )
        if self._told_epoch != (order.loader, order.epoch):
            self._told_epoch = order.loader, order.epoch
            self._tell(f"trains in epoch {order.epoch + 1} of loader {order.loader}", num_steps, options())

    def _say_unheard(self) -> None:
        """Some settings work through a ``DistributedLoader`` alone."""
        config = self.config
        settings = {
            "heterogeneous": config.heterogeneous,
            f"sync_mode={config.sync_mode}": config.sync_mode != "sync",
            "emulate.speeds": self.metrics.emulates,
        }
        if self.num_workers > 1 and any(settings.values()):
            logger.warning(
                "%s: nothing of it happens, for the script reads its batches without a DistributedLoader, which would"
                " share them out",
                ", ".join(name for name, is_set in settings.items() if is_set),
            )
        if self.checkpoints.dir:
            when = "is saved between two epochs only" if self.num_epochs else "is not saved"
            remedy = "" if self.num_epochs else ", and counts epochs by itself; write for epoch in job.epochs(n)"
            logger.warning("the job %s: its script reads its batches without a DistributedLoader%s", when, remedy)

    def meet(self, what: str) -> None:
        """Before all workers meet: end what the script left, so that nobody waits for it elsewhere."""
        self.leave_epochs(lambda epoch: epoch.left)
        if self.stepper is not None:
            self.stepper.before_barrier()
        self._tell(what + self.place)

    def gather(self, numbers: Sequence[float]) -> Array:
        """Numbers of all workers, a row each. Collective over the workers."""
        self.meet("adds up numbers")
        self.client.end_of_data()
        self.metrics.pause()
        rows = self.client.gather(numbers, "the other workers' numbers")
        self.metrics.resume()
        return rows

    def _tell(self, what: str, num_steps: int = 0, options: Sequence[float] = ()) -> None:
        """All workers take the same way through the script; the coordinator finds out who does not."""
        self.client.control.send_to_coordinator(
            Waypoint(rank=self.rank, index=self._num_waypoints, what=what, num_steps=num_steps, options=list(options))
        )
        self._num_waypoints += 1

    # --- its end ---------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Flush, wait for all workers, and take the final parameters. Collective over the workers."""
        self.leave_epochs(lambda epoch: epoch.left or epoch.trains)
        self.meet("ends training")
        self.client.end_of_data()
        if self.stepper is not None:
            self.stepper.finish()
            if self.checkpoints.dir and not self._recovers:
                place = self._ask_place(over=True).path
                if place:
                    self._save(place, ends=False, between_epochs=True)
                    self.client.control.wait_saved(place)
                self._saved_steps = self.metrics.num_steps
                interrupts.leave()

    def close(self) -> None:
        """Nothing more will come of this worker. Collective over the workers."""
        if not self._recovers and self.metrics.num_steps > self._saved_steps and self.worker_index == 0:
            logger.warning(
                "the end of training is in no checkpoint of %s; call job.finish() on all workers after the last step,"
                " which the end of job.epochs does by itself",
                self.checkpoints.dir,
            )
        self.metrics.close_step()
        self.leave_epochs(lambda epoch: True)
        self.meet("ends the job")
        self.client.end_of_data()
        if self.client.registered:
            self.client.wait_responses()
        last = self.metrics.take()
        self.client.leave(**{name: last[name] for name in ("num_samples", "logged", "sums", "weights")})
        if self.stepper is not None:
            self.stepper.close()
