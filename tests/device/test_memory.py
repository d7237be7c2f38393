"""A device with too little memory for its worker's local batch; the job continues."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import EmulateConfig, RunConfig
from hpcps.core.units import MiB
from hpcps.engine.device.devices import memory_meter, oom_counter
from hpcps.runtime.job import Job

SAMPLE_BYTES = 90 * MiB
MOST = 11
"""Samples that fit in the 1 GiB of the mock device."""
BATCH, NUM_BATCHES = 32, 40


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_batch_that_does_not_fit_is_discarded_and_the_next_are_smaller(mode: str) -> None:
    def worker(job: Job) -> tuple[list[int], list[int], float]:
        place = torch.device("standin", job.worker_index)
        job.loop.metrics.watch_memory(memory_meter(str(place)), oom_counter(str(place)))
        model = torch.nn.Linear(1, 1, bias=False).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        data = TensorDataset(torch.ones(BATCH * NUM_BATCHES, 1))
        fits, fails = [], []
        for (x,) in ht.DistributedLoader(data, BATCH, job):
            has_failed = False
            try:
                torch.empty(0 if job.is_first else len(x) * SAMPLE_BYTES, dtype=torch.uint8, device=place)
            except torch.OutOfMemoryError:
                has_failed = True
                fails.append(len(x))
            if job.any(has_failed):
                continue
            optimizer.zero_grad()
            model(x.to(place)).mean().backward()
            optimizer.step()
            fits.append(len(x))
        job.finish()
        return fits, fails, model.weight.item()

    config = RunConfig(sync_mode=mode, heterogeneous=True, emulate=EmulateConfig(speeds=(1.0, 1.0), sample_s=0.0005))
    (others, none, weight), (fits, fails, same) = run_ranks(worker, num_workers=2, config=config).results
    assert not none
    assert fails and min(fails) > MOST >= max(fits)
    assert len(fits) > NUM_BATCHES / 2
    assert others[-1] + fits[-1] == BATCH
    assert weight == same
