"""Checks that all workers follow the same control flow.

A worker sends a waypoint before each collective call and in the first step of each epoch. The coordinator compares the
waypoints and names the rank that diverges, so the job fails instead of hanging. Other steps send nothing, so a
worker also reports its position once it has waited for a long time.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import ControlFlowCheck, LongWait
from hpcps.protocol.control_base import ControlMessage, Natural
from hpcps.protocol.control_wire import encode_control
from hpcps.worker.client import WorkerClient
from hpcps.worker.current_batch import CurrentBatch
from hpcps.worker.step_metrics import StepMetrics

__all__ = ["ControlFlow"]

logger = logging.getLogger(__name__)


class ControlFlow:
    """The control-flow checker of one worker.

    Attributes:
        on_no_loader: hooks that run if the script's first step uses no ``DistributedLoader``.
        counts: follows the same flow, to exchange the counts of a loss.
    """

    def __init__(self, client: WorkerClient, batch: CurrentBatch, metrics: StepMetrics) -> None:
        self.on_no_loader: list[Callable[[], None]] = []
        self.counts = CountExchange(client)
        self._client = client
        self._batch = batch
        self._metrics = metrics
        self._num_waypoints = 0
        self._reported_epoch = (-1, -1)
        """Loader and epoch of the last waypoint that a step sent."""
        self._num_sums: Counter[int] = Counter()
        """By the generation of the groups. `StepState.num_reduced` would not do: it restarts before they change."""
        self._num_collectives = 0
        self._collective = ""
        client.control.on_long_wait = self._report_wait

    def begin_collective(self, what: str) -> None:
        """Send the waypoint of a call that waits for all workers."""
        self.counts.advance(waits=True)
        self._num_collectives += 1
        self._collective = what
        self.send_waypoint(what)

    def begin_sum(self) -> None:
        """Record that this worker is about to wait for the gradients of its group."""
        self.counts.advance(waits=True)
        self._num_sums[self._client.grouping.generation] += 1

    def leave(self) -> None:
        """Report the last position: this worker will not wait again, but its group may wait for it."""
        self._report_wait()
        self._client.control.on_long_wait = lambda: None  # the coordinator may stop now

    def send_waypoint(self, what: str, num_steps: int = 0, options: Sequence[float] = ()) -> None:
        """Report the script's position. ``what`` completes the sentence "rank 3 ..." in an error."""
        client = self._client
        client.control.send_to_coordinator(
            ControlFlowCheck(
                rank=client.rank, index=self._num_waypoints, operation=what, num_steps=num_steps, options=list(options)
            )
        )
        self._num_waypoints += 1

    def begin_step(self, num_steps: int, options: Callable[[], Sequence[float]]) -> None:
        """Check a step before it waits for the group; send a waypoint if it is the first one of its epoch.

        Args:
            num_steps: optimizer steps of the script so far.
            options: returns the hyperparameters, which must agree between workers with the same step count.

        Raises:
            DataError: the groups have changed since the script got the batch, or a probe run has no loader.
        """
        assignment = self._batch.assignment
        rank = self._client.rank
        if assignment is None:
            self._check_without_loader(num_steps)
        elif assignment.generation > self._client.grouping.generation:
            raise DataError(
                f"cannot train on two loaders at once at rank {rank}: groups are changing; run one to its end"
                " before the other, or set grouping.regroup=false",
                rank=rank,
            )
        elif self._reported_epoch != (assignment.loader, assignment.epoch):
            self._reported_epoch = assignment.loader, assignment.epoch
            what = f"trains in epoch {assignment.epoch + 1} of loader {assignment.loader}"
            self.send_waypoint(what, num_steps, options())

    def _report_wait(self) -> None:
        generation = self._client.grouping.generation
        if self._num_sums[generation] or self._num_collectives:  # all workers wait while a job starts
            message = LongWait(
                rank=self._client.rank,
                generation=generation,
                group=self._client.group.index,
                num_sums=self._num_sums[generation],
                num_collectives=self._num_collectives,
                collective=self._collective,
            )
            self._client.control.send_to_coordinator(message)

    def _check_without_loader(self, num_steps: int) -> None:
        config = self._client.config
        workers = self._client.roles.workers
        capacity = config.capacity
        if capacity.purpose.stops_script and num_steps >= capacity.settle_steps and not self._metrics.num_samples:
            raise DataError(
                f"cannot probe the script: it made {num_steps} steps without a DistributedLoader, need one to time the"
                " batches; read the training data through a DistributedLoader"
            )
        if num_steps:
            return
        settings = {
            "heterogeneous": config.heterogeneous,
            f"sync_mode={config.sync_mode}": config.sync_mode != "sync",
            "emulate.speeds": self._metrics.emulates,
        }
        if self._client.rank == workers[0] and len(workers) > 1 and any(settings.values()):
            names = ", ".join(name for name, is_set in settings.items() if is_set)
            logger.warning("%s: no effect without a DistributedLoader, which assigns the batches to workers", names)
        for hook in self.on_no_loader:
            hook()


# --- counts of targets -------------------------------------------------------------------------------
# Gives the members of a group each other's counts of targets, before a backward pass that needs their total.
#
# Only a member whose loss needs them asks, so this cannot be a collective: another member may have a simpler loss, or
# skip the pass. A member answers "nothing" once it has passed the place of a question, so nobody waits for it in vain.


class TermCounts(ControlMessage, frozen=True, kw_only=True):
    """Worker to a member of its group: its ``numbers`` at a `CountExchange` ``place``; none if it has passed that."""

    rank: Natural
    place: tuple[Natural, Natural, Natural]
    numbers: list[float]


class CountExchange:
    """One worker's part. Its *place* is the generation, the group's waits in it, and the passes since the last wait."""

    def __init__(self, client: WorkerClient) -> None:
        self._client = client
        self._latest = 0, 0, 0
        self._received: list[TermCounts] = []
        client.control.register(TermCounts, self._on_counts)

    def exchange(self, numbers: list[float]) -> list[list[float]]:
        """Return the numbers of all members that have some at this place, in their order, among them these."""
        client = self._client
        place = self._place
        others = [rank for rank in client.group.workers if rank != client.rank]
        for rank in others:
            self._send(rank, place, numbers)
        found = {client.rank: numbers}

        def take() -> bool:
            for each in self._received.copy():
                if each.place == place and each.rank not in found:
                    found[each.rank] = each.numbers
                    self._received.remove(each)
            return len(found) > len(others)

        client.control.wait("the other workers' counts of targets", until=take)
        return [found[rank] for rank in client.group.workers if found[rank]]

    def advance(self, *, waits: bool = False) -> None:
        """Move past a backward pass or a skipped batch; with ``waits``, to a reduction or a collective."""
        generation, num_waits, num_passes = self._place
        self._latest = (generation, num_waits + 1, 0) if waits else (generation, num_waits, num_passes + 1)
        if self._received:
            received, self._received = self._received, []
            for each in received:
                self._on_counts(each)

    @property
    def _place(self) -> tuple[int, int, int]:
        return max(self._latest, (self._client.grouping.generation, 0, 0))

    def _on_counts(self, message: TermCounts) -> None:
        if message.place >= self._place:
            self._received.append(message)
        elif message.numbers:
            self._send(message.rank, message.place, [])

    def _send(self, rank: int, place: tuple[int, int, int], numbers: list[float]) -> None:
        message = TermCounts(rank=self._client.rank, place=place, numbers=numbers)
        self._client.channel.send(rank, encode_control(message))
