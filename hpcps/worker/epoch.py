"""A worker's position in one epoch of a loader: batches published, assigned, yielded and done.

All workers of a group iterate over the same batches. A worker that leaves an epoch early completes the step that it has
begun and reports its position; the rest of its group must leave at the same batch.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from msgspec.structs import replace

from hpcps.protocol.batch_messages import BatchAssignment

__all__ = ["BatchWork", "Epoch"]


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchWork:
    """The cost of a batch, in units of a mean sample.

    Args:
        own: cost of this worker's samples.
        group: cost of all samples of the group.
        features: if costs are learned, the sum of each feature over this worker's samples; else empty.
    """

    own: float
    group: float
    features: tuple[float, ...] = ()


@dataclass(slots=True, eq=False)
class Epoch:
    """One epoch, with ``num_published >= num_assigned >= num_yielded >= num_done`` batches.

    Args:
        loader: index of the loader.
        number: the number of the epoch, from 0.
        trains: False for evaluation.
        lookahead: batches that are read, e.g. by DataLoader workers, before the first one is yielded.
        first_index: its batches that an earlier attempt has trained on; the counts exclude them.
        length: its positions, and the samples at those, if a sampler draws them; see `StepReport`.
        end: the coordinator's last message, once it has arrived.
        gradients_before: gradients that the script had computed when it got the latest batch.
        exited: the script left its loop before the end.
        is_exhausted: its stream has ended, which the coordinator compares with the other workers' streams.
        trained_last: it had computed a gradient of the latest batch when it left.
        peeked: it only inspected the first batch, so the next iteration repeats this epoch.
        peeked_before: this epoch is such a repetition.
        regroupings: the first plan of each generation of groups.
        waited_s: time spent waiting for plans.
    """

    loader: int
    number: int
    trains: bool = True
    lookahead: int = 0
    first_index: int = 0
    length: tuple[int, int] = (0, 0)
    end: BatchAssignment | None = None
    num_published: int = 0
    num_assigned: int = 0
    num_yielded: int = 0
    num_done: int = 0
    gradients_before: int = 0
    exited: bool = False
    is_exhausted: bool = False
    trained_last: bool = False
    peeked: bool = False
    peeked_before: bool = False
    regroupings: list[BatchAssignment] = field(default_factory=list)
    waited_s: float = 0.0
    _plans: deque[BatchAssignment] = field(default_factory=deque)
    _reports_at: deque[int] = field(default_factory=deque)
    _queue: deque[tuple[BatchAssignment, BatchWork | None]] = field(default_factory=deque)

    def on_plan(self, plan: BatchAssignment) -> None:
        """Keep a message of the coordinator."""
        if plan.end:
            self.end = plan
            return
        self._reports_at.append(plan.report_at)
        self.num_published = plan.index + plan.num_batches
        if plan.groups:
            self.regroupings.append(plan)
        elif self.regroupings:
            plan = replace(plan, groups=self.regroupings[-1].groups)
        self._plans.append(plan)

    def take_report(self, index: int) -> bool:
        """Return whether a report is due, now that the worker looks ahead to this batch."""
        is_due = index >= self.num_published
        while self._reports_at and self._reports_at[0] <= index:
            self._reports_at.popleft()
            is_due = True
        return is_due and self.end is None

    def next_assignment(self) -> BatchAssignment | None:
        """Return this worker's slice of batch ``num_assigned``, or the end; None if neither is published yet."""
        plans = self._plans
        index = self.num_assigned
        while plans and index >= plans[0].index + plans[0].num_batches:
            plans.popleft()
        if not plans:
            return self.end
        plan = plans[0]
        shift = (index - plan.index) * plan.batch_count
        return replace(
            plan,
            index=index,
            start=plan.start + shift,
            group_start=plan.group_start + shift,
            batch_start=plan.batch_start + shift,
        )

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
