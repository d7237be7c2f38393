"""One update means the same in every mode: gradient 1, rate 1, and the weight moves by the number of global batches."""

from __future__ import annotations

import threading
import time

import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.comm.channel import Array, Channel, RequestHandle
from hpcps.core.config import CommConfig, RunConfig
from hpcps.runtime.job import Job

NUM_BATCHES = 120
BATCH = 16


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
@pytest.mark.parametrize("step_s", [(0.002, 0.002), (0.001, 0.005)], ids=["equal", "uneven"])
@pytest.mark.parametrize("make", [torch.optim.SGD, torch.optim.Adam])
def test_the_weight_moves_as_far_in_every_mode(
    mode: str, step_s: tuple[float, ...], make: type[torch.optim.Optimizer]
) -> None:
    def worker(job: Job) -> float:
        weight = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(1))])
        optimizer = ht.DistributedOptimizer(make(weight.parameters(), lr=1.0), weight, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.ones(NUM_BATCHES * BATCH)), BATCH, job)
        for _ in job.epochs(1):
            for _batch in loader:
                optimizer.zero_grad()
                time.sleep(step_s[job.worker_index])
                weight[0].sum().backward()
                optimizer.step()
        return -weight[0].item()

    config = RunConfig().replace(sync_mode=mode, sync_group_size=1 if mode == "hybrid" else 0)
    for moved in run_ranks(worker, num_workers=2, config=config).results:
        assert moved == pytest.approx(NUM_BATCHES, rel=1e-5 if mode == "sync" else 0.02)


def test_a_worker_may_receive_the_shard_layout_last(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first worker has the shard layout and the responses to its initial values, when this one has not."""
    send = Channel.send

    def late(self: Channel, rank: int, data: bytes) -> None:
        if self.rank == 1 and rank == 3 and b"RegisterResponse" in data:
            threading.Timer(0.3, lambda: send(self, rank, data)).start()
        else:
            send(self, rank, data)

    def worker(job: Job) -> int:
        model = torch.nn.Linear(40, 40)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        return len(job.loop.client.route.shards)

    def broadcast(self: Channel, buffer: Array, root: int) -> RequestHandle:
        """As MPI, which lets the root continue before the others arrive."""
        handle = RequestHandle()
        handle.done = True
        return handle

    monkeypatch.setattr(Channel, "send", late)
    monkeypatch.setattr(Channel, "broadcast", broadcast)
    config = RunConfig(comm=CommConfig(shard_bytes=1024))
    assert run_ranks(worker, num_workers=2, num_servers=2, config=config).results[0] > 2
