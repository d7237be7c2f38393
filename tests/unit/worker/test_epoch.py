"""The batch counters of an epoch."""

from __future__ import annotations

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.epoch import Epoch


def assignment(
    index: int, *, count: int = 2, groups: tuple[tuple[int, ...], ...] = (), end: bool = False
) -> BatchAssignment:
    return BatchAssignment(
        loader=0,
        epoch=3,
        index=index,
        end=end,
        start=2 * index,
        count=count,
        group_count=4,
        batch_frac=1.0,
        generation=len(groups),
        groups=[list(group) for group in groups],
    )


def test_batches_are_prefetched_and_yielded_one_by_one() -> None:
    epoch = Epoch(loader=0, number=3)
    assert [epoch.request(), epoch.request(), epoch.request()] == [0, 1, 2]
    for index in range(2):
        epoch.on_assignment(assignment(index, groups=((1,), (2,)) if index else ()), waited_s=0.5)
        epoch.add(assignment(index), f"work {index}")
    assert (epoch.has_open_requests, epoch.waited_s) == (True, 1.0)
    assert [each.index for each in epoch.regroupings] == [1]
    assert epoch.pop() == (assignment(0), "work 0")
    epoch.num_done += 1
    assert epoch.pop() == (assignment(1), "work 1")
    epoch.on_assignment(assignment(2, end=True), waited_s=0.0)
    assert (epoch.has_open_requests, epoch.num_requested, epoch.num_yielded, epoch.num_done) == (False, 3, 2, 1)


def test_a_batch_without_samples_may_be_skipped() -> None:
    epoch = Epoch(loader=0, number=3)
    for index, count in enumerate((2, 0)):
        epoch.add(assignment(index, count=count), None)
    assert epoch.has_samples
    epoch.skip()
    assert not epoch.has_samples
    epoch.skip()
    assert (epoch.num_yielded, epoch.num_done) == (2, 2)
