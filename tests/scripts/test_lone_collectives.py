"""A collective that only some workers call in the middle of an epoch raises, and a slow worker does not."""

from __future__ import annotations

import time

import pytest
import torch
from beside_pytorch import DATA, PLACES, batches, check, make_model, run, weights, wrap
from ranks import run_ranks

from hpcps.core.config import RunConfig
from hpcps.errors import DataError
from hpcps.worker import control_client

pytestmark = pytest.mark.slow

CALLS = {"mean": lambda job: job.mean(1.0), "gather": lambda job: job.gather(1.0), "barrier": lambda job: job.barrier()}


@pytest.fixture(autouse=True)
def short_waits_are_long(monkeypatch):
    monkeypatch.setattr(control_client, "_LONG_WAIT_S", 0.001)


def script_of(*, skips=lambda job, index: False, before=None, after=None):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        for index, (x, y) in enumerate(batches(job)):
            if skips(job, index):
                continue
            if job and before:
                before(job, index)
            optimizer.zero_grad()
            (model(x) - y).square().mean().backward()
            optimizer.step()
            if job and after:
                after(job, index)
        return weights(model)

    return script


@pytest.mark.parametrize("skipped", [0, 1, 3, 7])
@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("place", PLACES)
def test_a_collective_in_a_batch_that_one_worker_skips(skipped, moment, call, place):
    script = script_of(
        skips=lambda job, index: job.worker_index == 1 and index == skipped,
        **{moment: lambda job, index: index == skipped and CALLS[call](job)},
    )
    with pytest.raises(DataError, match="all workers must (follow the same control flow|take the same branch)"):
        run(script, optimizer_on=place)


def test_the_error_names_both_workers():
    # The other group calls it too. If it trained on, its next epoch could be the first sign of the fault.
    script = script_of(after=lambda job, index: index == 2 and job.worker_index != 1 and job.mean(1.0))
    config = RunConfig(sync_mode="hybrid", sync_group_size=2)
    with pytest.raises(DataError, match="at rank 1: it adds up numbers, while rank 2 waits for its gradient"):
        run_ranks(script, num_workers=4, config=config, timeout_s=20)


def test_a_worker_without_a_loader_makes_fewer_steps():
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        for _ in range(2 if job.is_first else 3):
            optimizer.zero_grad()
            model(DATA[:4][0]).mean().backward()
            optimizer.step()

    with pytest.raises(DataError, match="it ends the job, while rank . waits for its gradient"):
        run(script)


@pytest.mark.parametrize("place", PLACES)
def test_workers_may_wait_for_a_straggler_in_sums_and_in_collectives(place):
    def straggle(job, index):
        job.mean(index)
        time.sleep(0.02 * (job.worker_index == index % 3))

    check(script_of(before=straggle, after=straggle), optimizer_on=place)
