"""Devices with memory for 12, 24 and 24 samples: no batch exceeds it, natively and in a DDP script."""

from __future__ import annotations

import gc
from typing import Any

import pytest
import torch
from clocks import simulate_time
from ddp_ranks import Rank, make_dataset, make_model, with_hpcps
from ranks import run_ranks
from torch.nn.functional import cross_entropy

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.core.units import MiB
from hpcps.engine.device.devices import memory_meter, oom_counter
from hpcps.runtime.job import Job

UNIT_BYTES, LIMITS, BATCH, NUM_STEPS = 32 * MiB, (12, 24, 24), 36, 70
EMULATE = {"speeds": [3, 1, 1], "sample_s": 1.0, "script": ["35:0=1", "35:1=6", "52:1=1", "52:2=6"]}


class Memory:
    """A worker's mock device, filled up to its limit. The model stays on the CPU, where gloo can reduce it."""

    def __init__(self, job: Job) -> None:
        self._device = torch.device("standin", job.worker_index)
        spare_bytes = torch.accelerator.get_memory_info(self._device)[0] - LIMITS[job.worker_index] * UNIT_BYTES
        self._ballast = torch.empty(spare_bytes, dtype=torch.uint8, device=self._device)
        with pytest.raises(torch.OutOfMemoryError):
            self.activations(LIMITS[job.worker_index] + 1)
        job.loop.metrics.watch_memory(memory_meter(str(self._device)), oom_counter(str(self._device)))

    def activations(self, size: int) -> None:
        torch.empty(size * UNIT_BYTES, dtype=torch.uint8, device=self._device)


def native(job: Job) -> list[int]:
    memory, model, sizes = Memory(job), make_model(), []
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    for x, y in ht.DistributedLoader(make_dataset(BATCH * NUM_STEPS), BATCH, job):
        memory.activations(len(x))
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        sizes.append(len(x))
    return sizes


def ddp(rank: Rank) -> list[int]:
    memory, model = Memory(rank.session.job), rank.wrap(make_model())
    for x, y in rank.loader(make_dataset(BATCH * NUM_STEPS), batch=BATCH // rank.size):
        loss = cross_entropy(model(x), y)
        memory.activations(rank.sizes[-1])
        rank.backward(loss)
    return rank.sizes


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("script", [native, ddp])
def test_no_batch_exceeds_the_memory(script: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()
    simulate_time(monkeypatch)
    if script is ddp:
        outcome = with_hpcps(ddp, 3, emulate=EMULATE).outcome
    else:
        config = resolve([nested_layer("test", {"heterogeneous": True, "emulate": EMULATE})]).config
        outcome = run_ranks(native, num_workers=3, config=config)
    steps = list(zip(*outcome.results, strict=True))
    assert [sum(sizes) for sizes in steps] == [BATCH] * NUM_STEPS
    assert steps[33] == (12, 12, 12)
    assert 20 <= steps[50][1] <= 24 and 20 <= steps[-1][2] <= 24, "the faster worker uses its headroom"
    assert {tuple(event["memory_bound"]) for event in outcome.of_event("capacity")} >= {(1,), (2,), (3,)}
