"""The coordinator with simulated workers that hold leases."""

from __future__ import annotations

import pytest
from ranks import EventList
from simulated_job import MEAN_BATCH, SimulatedJob

from hpcps.checkpoint.schedule import Schedule
from hpcps.core.config import DataConfig, RunConfig, StalenessConfig


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_many_workers_are_balanced_with_few_requests(mode: str) -> None:
    config = RunConfig(sync_mode=mode, heterogeneous=True)
    job = SimulatedJob(config, [3.0, 1.0] * 128, events=EventList(rank=0))
    for step in range(130):
        if step == 70:
            job.workers[2].speed = 1.0
            job.num_messages.clear()
        job.step()
    slices = sorted((each.last.start, each.last.count) for each in job.workers.values())
    assert [start + count for start, count in slices[:-1]] == [start for start, _ in slices[1:]]
    assert sum(count for _, count in slices) == 256 * MEAN_BATCH
    assert max(each.last.count / each.speed for each in job.workers.values()) < 1.15 * MEAN_BATCH / 2
    assert job.num_messages[0] < 0.3 * 2 * 256 * 60


def test_many_workers_that_wait_for_the_slowest_are_released() -> None:
    config = RunConfig(sync_mode="async").replace(staleness=StalenessConfig(ssp=1))
    job = SimulatedJob(config, [1.0] * 100, events=EventList(rank=0))
    *fast, slow = job.workers.values()
    for _ in range(5):
        job.step()
    for worker in fast:
        job.request(worker)
        job.train(worker)
    assert not any(worker.inbox for worker in fast)
    job.request(slow)
    assert all(len(worker.inbox) == 1 for worker in fast)


def test_a_lease_answers_the_requests_that_waited_for_a_bound_on_leads() -> None:
    job = SimulatedJob(
        RunConfig(sync_mode="async", data=DataConfig(lease_steps=8)), [1.0] * 3, events=EventList(rank=0)
    )
    job.service.state.set_ssp(2)
    for _ in range(20):
        job.step()
    fast = job.workers[2]
    job.request(fast)
    while fast.inbox:
        job.train(fast)
        job.request(fast)
    ((rank, assignment),) = job.service.state.set_ssp(0)
    assert (rank, assignment.index) == (2, fast.epoch.num_assigned) and assignment.lease


def test_a_validation_counts_only_for_a_few_steps_of_a_lease_before_the_time_limit() -> None:
    schedule = Schedule(time_limit_s=7200, replicates=False, now_s=0)
    for now_s in (*range(1000), 1300):
        schedule.note_safe_point(now_s)
    assert not schedule.take_deadline(34, now_s=6000) and schedule.take_deadline(34, now_s=7200 - 3 * 301 - 32)
