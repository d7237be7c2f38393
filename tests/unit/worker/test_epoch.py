"""The batch counters of an epoch."""

from __future__ import annotations

from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.epoch import Epoch


def assignment(index: int, **fields: object) -> BatchAssignment:
    return BatchAssignment(loader=0, epoch=3, index=index, **fields)


def test_a_worker_computes_its_slices_from_the_plans() -> None:
    epoch = Epoch(loader=0, number=3)
    epoch.on_plan(assignment(0, num_batches=3, start=5, count=2, group_start=4, batch_count=8, groups=[[1], [2]]))
    epoch.on_plan(assignment(3, start=27, count=1, group_start=26, batch_start=24, batch_count=4))
    found = []
    while (each := epoch.next_assignment()) is not None:
        found.append((each.index, each.batch_start, each.group_start, each.start, each.count))
        assert each.groups == [[1], [2]]
        epoch.num_assigned += 1
    assert found == [(0, 0, 4, 5, 2), (1, 8, 12, 13, 2), (2, 16, 20, 21, 2), (3, 24, 26, 27, 1)]
    assert [each.index for each in epoch.regroupings] == [0]
    epoch.on_plan(assignment(4, end=True))
    assert epoch.next_assignment().end


def test_a_worker_reports_once_in_a_plan_and_while_it_lacks_the_next() -> None:
    epoch = Epoch(loader=0, number=3)
    epoch.on_plan(assignment(0, num_batches=8, report_at=5))
    assert [index for index in range(10) if epoch.take_report(index)] == [5, 8, 9]
    epoch.on_plan(assignment(8, end=True))
    assert not epoch.take_report(10)


def test_a_batch_without_samples_may_be_skipped() -> None:
    epoch = Epoch(loader=0, number=3)
    for index, count in enumerate((2, 0)):
        epoch.add(assignment(index, count=count), None)
    assert epoch.has_samples
    epoch.skip()
    assert not epoch.has_samples
    epoch.skip()
    assert (epoch.num_yielded, epoch.num_done) == (2, 2)
