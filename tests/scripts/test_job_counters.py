"""The counters of a job that scripts read: clock, epoch, steps and samples."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.runtime.job import Job


def train(job: Job, num_epochs: int, *, stop_at: int = 0) -> list[tuple[int, int, int]]:
    """Returns clock, epoch and samples after each step."""
    model = torch.nn.Linear(2, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(TensorDataset(torch.ones(240, 2)), 12, job)
    seen = []
    for _ in job.epochs(num_epochs):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            seen.append((job.clock, job.epoch, job.num_samples))
            if job.clock == stop_at:
                job.finish()
                return seen
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_a_job_counts_steps_epochs_and_samples_and_stops_by_its_clock(place: str) -> None:
    outcome = run_ranks(lambda job: train(job, 3, stop_at=25), num_workers=2, config=RunConfig(optimizer_on=place))
    for seen, job in zip(outcome.results, outcome.jobs, strict=True):
        assert seen == [(step, (step - 1) // 20, 6 * step) for step in range(1, 26)]
        assert (job.config.optimizer_on, job.roles.servers, job.roles.workers) == (place, (0,), (1, 2))


def test_a_regrouping_advances_the_clock_to_that_of_the_fastest_worker() -> None:
    def worker(job: Job) -> list[tuple[int, int]]:
        model, seen = torch.nn.Linear(2, 1), []
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        place = {"loader": 0, "epoch": 0, "index": 0, "end": False, "start": 0, "count": 1, "group_count": 1}
        for generation, (groups, counts) in enumerate([([[1], [2]], (1, 3)), ([[1, 2]], (2, 2))], 1):
            job.loop.adopt(BatchAssignment(**place, batch_frac=1.0, generation=generation, groups=groups))
            for _ in range(counts[job.worker_index]):
                optimizer.zero_grad()
                model(torch.ones(2)).mean().backward()
                optimizer.step()
            seen.append((job.num_steps, job.clock))
        job.finish()
        return seen

    outcome = run_ranks(worker, num_workers=2, config=RunConfig(sync_mode="hybrid", sync_group_size=1))
    assert list(outcome.results) == [[(1, 1), (3, 5)], [(3, 3), (5, 5)]]


def test_a_single_process_may_start_at_a_later_epoch() -> None:
    with hpcps.init() as job:
        assert job.roles.is_single_process
        job.epoch = 5
        assert [row[:2] for row in train(job, 2)[19::20]] == [(20, 5), (40, 6)]
        assert job.epoch == 7
