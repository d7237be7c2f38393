"""Writes the message that tells a worker its part of a batch, with the groups and cost terms that it lacks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from hpcps.coordinator.batches import Batch
from hpcps.coordinator.costs import CostTerms
from hpcps.core.layout import Grouping
from hpcps.protocol.batch_messages import AssignmentRequest, BatchAssignment

__all__ = ["Assignments"]


class Assignments:
    """The assignments of a job."""

    def __init__(self) -> None:
        self._terms: dict[tuple[int, tuple[int, ...]], CostTerms | None] = {}
        """The newest cost terms, by loader and group members."""
        self._sent_terms: dict[tuple[int, int], CostTerms] = {}
        """The cost terms of the last assignment, by loader and world rank."""
        self._listed: tuple[Grouping | None, list[list[int]]] = None, []

    def set_terms(self, loader: int, batch: Batch, terms: Sequence[CostTerms | None]) -> None:
        """Give each part of a batch its cost terms. Terms are resent only if they are a new object."""
        for group, part, own in zip(batch.grouping.groups, batch.parts, terms, strict=True):
            if own != self._terms.get((loader, group.workers)):
                self._terms[loader, group.workers] = own
            part.terms = self._terms.get((loader, group.workers))

    def of_batch(
        self, request: AssignmentRequest, batch: Batch, *, with_groups: bool, lease: Sequence[Batch] = ()
    ) -> BatchAssignment:
        """The assignment of a worker's part of a batch, and of the following batches of its lease."""
        rank = request.rank
        grouping = batch.grouping
        assignment = BatchAssignment(
            loader=request.loader,
            epoch=request.epoch,
            index=request.index,
            end=False,
            **batch.slice_of(rank)._asdict(),
            generation=grouping.generation,
            groups=self._groups(grouping) if with_groups else [],
            period=grouping.period,
            checkpoint_location=batch.checkpoint_dir,
            exits=batch.ends,
            lease=[each.slice_of(rank) for each in lease],
        )
        part = batch.part_of(rank)
        if part.terms is None:
            return assignment
        name = request.loader, rank
        known = self._sent_terms.get(name)
        self._sent_terms[name] = part.terms
        member = bisect_left(grouping.group_of(rank).workers, rank)
        return part.terms.attach(assignment, start=assignment.group_start, member=member, again=part.terms is known)

    def of_end(self, request: AssignmentRequest, grouping: Grouping, *, with_groups: bool) -> BatchAssignment:
        """The assignment that ends a worker's epoch."""
        return BatchAssignment(
            loader=request.loader,
            epoch=request.epoch,
            index=request.index,
            end=True,
            start=0,
            count=0,
            group_count=0,
            batch_frac=0.0,
            generation=grouping.generation,
            groups=self._groups(grouping) if with_groups else [],
            period=grouping.period,
        )

    def _groups(self, grouping: Grouping) -> list[list[int]]:
        if self._listed[0] is not grouping:
            self._listed = grouping, [list(group.workers) for group in grouping.groups]
        return self._listed[1]
