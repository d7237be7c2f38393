"""``micro_batch="auto"`` on devices with different free memory."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.units import MiB
from hpcps.runtime.job import Job

SAMPLE_BYTES = 90 * MiB
"""The mock device has 1 GiB."""


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("num_loading", [0, 1])
def test_each_device_finds_its_size_without_running_out_of_memory(num_loading: int) -> None:
    def worker(job: Job) -> tuple[list[int], float]:
        place = torch.device("standin", job.worker_index)
        occupied = torch.empty(0 if job.is_first else 650 * MiB, dtype=torch.uint8, device=place)
        model = torch.nn.Linear(1, 1, bias=False).to(place)
        torch.nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        sizes = []
        for step in ht.DistributedLoader(data, 32, job, micro_batch="auto", num_workers=num_loading):
            optimizer.zero_grad()
            sizes.append(0)
            for (x,) in step:
                activations = torch.empty(len(x) * SAMPLE_BYTES, dtype=torch.uint8, device=place)
                model(x.to(place)).mean().backward()
                sizes[-1] = max(sizes[-1], len(x))
                del activations
            optimizer.step()
        del occupied
        job.finish()
        return sizes, model.weight.item()

    data = TensorDataset(torch.ones(32 * 7, 1))
    (large, weight), (small, same) = run_ranks(worker, num_workers=2).results
    assert (large[0], large[-1], small[0], small[-1]) == (1, 8, 1, 2)
    assert weight == same == pytest.approx(-0.07)
