"""The coordinator ends an epoch where the workers' sampler ends, and compares what they drew."""

from __future__ import annotations

import pytest
from asking import Coordinator

from hpcps.coordinator.consistency import SampleChecks
from hpcps.core.config import MAX_PLAN_BATCHES, RunConfig
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, LoaderOpen, StepReport
from hpcps.protocol.order_messages import OrderDigest


def opened(*, trains: bool = True) -> Coordinator:
    made = Coordinator(RunConfig(), [1, 2], report=lambda event: None)
    for rank in (1, 2):
        made.on_loader(LoaderOpen(rank=rank, loader=0, num_samples=8, global_batch=8, trains=trains))
    return made


def count(made: Coordinator, rank: int, index: int, *, length: int = STREAM_SAMPLES) -> int:
    known = {"length": length, "epoch_samples": length % STREAM_SAMPLES}
    ((_, assignment),) = made.on_request(StepReport(rank=rank, loader=0, epoch=0, index=index, **known))
    return assignment.count


@pytest.mark.parametrize("trains", [True, False])
def test_the_first_worker_that_knows_the_end_sets_it(trains: bool) -> None:
    made = opened(trains=trains)
    assert count(made, 1, 0) == 4
    length = 8 * MAX_PLAN_BATCHES + 18
    assert count(made, 1, MAX_PLAN_BATCHES, length=length) == 4
    assert [count(made, 2, MAX_PLAN_BATCHES + index) for index in range(4)] == [4, 4, 1, 0]
    assert made.progress.epoch_total == (length if trains else 0)


def test_different_digests_name_both_ranks() -> None:
    made = SampleChecks(2)
    for rank, epoch in [(1, 0), (1, 1), (2, 0)]:
        made.check_order(OrderDigest(rank=rank, loader=0, epoch=epoch, first=0, digest=f"of {epoch}"))
    with pytest.raises(DataError, match="in epoch 2 the sampler of rank 2 yields other indices than that of rank 1"):
        made.check_order(OrderDigest(rank=2, loader=0, epoch=1, first=0, digest="another"))


def test_an_unknown_length_does_not_count_as_progress_after_a_resume() -> None:
    made = Coordinator(RunConfig(), [1, 2], report=lambda event: None)
    made.resume_from({"num_batches": 9, "num_samples": 72, "first_loader": 0, "loaders": [[3, 0, STREAM_SAMPLES, 0]]})
    assert made.progress.num_samples == 72
