"""The coordinator with many simulated workers."""

from __future__ import annotations

import pytest
from ranks import EventList
from simulated_job import MEAN_BATCH, SimulatedJob

from hpcps.checkpoint.schedule import Schedule
from hpcps.core.config import RunConfig, StalenessConfig


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
def test_many_workers_are_balanced_with_few_messages(mode: str) -> None:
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
    for _ in range(2):
        for worker in fast:
            job.look_ahead(worker)
            if worker.epoch.next_assignment():
                job.train(worker)
    assert not any(worker.epoch.next_assignment() for worker in fast)
    job.look_ahead(slow)
    assert all(worker.epoch.next_assignment() for worker in fast)


def test_a_plan_that_waited_for_a_bound_on_leads_is_published_when_that_ends() -> None:
    job = SimulatedJob(RunConfig(sync_mode="async"), [1.0] * 3, events=EventList(rank=0))
    job.service.state.set_ssp(2)
    for _ in range(20):
        job.step()
    fast = job.workers[2]
    job.look_ahead(fast)
    while fast.epoch.next_assignment():
        job.train(fast)
        job.look_ahead(fast)
    assert fast.epoch.num_done == 22
    assert [(rank, plan.index) for rank, plan in job.service.state.set_ssp(0)[:3]] == [(2, 22), (3, 22), (4, 22)]


def test_the_reports_of_many_workers_are_spread_over_the_steps() -> None:
    job = SimulatedJob(RunConfig(), [4.0] * 128, events=EventList(rank=0))
    for _ in range(24):
        job.step()
    counts = []
    for _ in range(16):
        job.num_messages.clear()
        job.step()
        counts.append(job.num_messages[0])
    assert sorted(counts) == [16] * 14 + [16 + 128] * 2, "16 reports in each step, and a plan in every eighth"


def test_a_validation_counts_only_for_a_few_steps_before_the_time_limit() -> None:
    schedule = Schedule(time_limit_s=7200, replicates=False, now_s=0)
    for now_s in (*range(1000), 1300):
        schedule.note_safe_point(now_s)
    assert not schedule.take_deadline(34, now_s=6000) and schedule.take_deadline(34, now_s=7200 - 3 * 301 - 32)
