"""A worker's position in one epoch of a loader: batches requested, assigned, yielded and done.

All workers of a group iterate over the same batches. A worker that leaves an epoch early completes the step that it has
begun and reports its position; the coordinator checks that the rest of its group leaves at the same batch.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.batch_work import BatchWork

__all__ = ["Epoch"]


@dataclass(slots=True, eq=False)
class Epoch:
    """One epoch, with ``num_requested >= num_assigned >= num_yielded >= num_done`` batches.

    Args:
        loader: index of the loader.
        number: the number of the epoch, from 0.
        trains: False for evaluation.
        lookahead: batches that are read, e.g. by DataLoader workers, before the first one is yielded.
        first_index: its batches that an earlier attempt has trained on; the counts exclude them.
        num_assigned: includes the assignments that mark the end of the epoch.
        gradients_before: gradients that the script had computed when it got the latest batch.
        exited: the script left its loop before the end.
        trained_last: it had computed a gradient of the latest batch when it left.
        peeked: it only inspected the first batch, so the next iteration repeats this epoch.
        peeked_before: this epoch is such a repetition.
        regroupings: the assignments that announce new groups.
        waited_s: time spent waiting for assignments.
        lease: the latest assignment that covers following batches too.
        unreported_done: ``num_done`` at the latest request, if the lease made that unnecessary.
        reports_all: the coordinator wants every request, also within the lease.
        leave_index: the index of the request with which the worker left the epoch.
    """

    loader: int
    number: int
    trains: bool = True
    lookahead: int = 0
    first_index: int = 0
    num_requested: int = 0
    num_assigned: int = 0
    num_yielded: int = 0
    num_done: int = 0
    gradients_before: int = 0
    exited: bool = False
    trained_last: bool = False
    peeked: bool = False
    peeked_before: bool = False
    regroupings: list[BatchAssignment] = field(default_factory=list)
    waited_s: float = 0.0
    lease: BatchAssignment | None = None
    unreported_done: int | None = None
    reports_all: bool = False
    leave_index: int | None = None
    _queue: deque[tuple[BatchAssignment, BatchWork | None]] = field(default_factory=deque)

    def request(self) -> int:
        """Count a request and return the index of its batch."""
        self.num_requested += 1
        return self.num_requested - 1

    def on_assignment(self, assignment: BatchAssignment, *, waited_s: float) -> None:
        """Count an assignment that has arrived."""
        self.num_assigned += 1
        if assignment.groups:
            self.regroupings.append(assignment)
        self.note_lease(assignment)
        self.waited_s += waited_s

    def note_lease(self, assignment: BatchAssignment | None) -> None:
        """Keep the current or next assignment if it covers following batches."""
        if assignment is not None and assignment.lease:
            self.lease = assignment

    def is_leased(self, index: int) -> bool:
        """Whether the lease covers a batch."""
        return self.lease is not None and self.lease.index < index <= self.lease.index + len(self.lease.lease)

    def next_leased(self) -> BatchAssignment | None:
        """Return the next assignment if the lease covers it. A request to leave always gets a response."""
        lease = self.lease
        index = self.num_assigned
        if lease is None or not self.is_leased(index) or index == self.leave_index:
            return None
        return BatchAssignment(
            loader=self.loader,
            epoch=self.number,
            index=index,
            end=False,
            **lease.lease[index - lease.index - 1]._asdict(),
            generation=lease.generation,
            groups=[],
            period=lease.period,
        )

    @property
    def has_open_requests(self) -> bool:
        """True while assignments are outstanding."""
        return self.num_assigned < self.num_requested

    def add(self, assignment: BatchAssignment, work: BatchWork | None) -> None:
        """Queue a batch whose local samples and their cost are known."""
        self._queue.append((assignment, work))

    @property
    def has_samples(self) -> bool:
        """True if the next batch has samples for this worker."""
        return self._queue[0][0].count > 0

    def skip(self) -> None:
        """Drop the next batch without yielding it to the script."""
        self.pop()
        self.num_done += 1

    def skip_empty(self) -> None:
        """Drop the next batches while they have no samples for this worker."""
        while self._queue and not self.has_samples:
            self.skip()

    def pop(self) -> tuple[BatchAssignment, BatchWork | None]:
        """Return the next batch and count it as yielded."""
        self.num_yielded += 1
        return self._queue.popleft()
