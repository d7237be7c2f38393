"""The exchange in place of a DDP script's all-reduce: when it is chosen, and when its NCCL sums may run."""

from __future__ import annotations

import types

import pytest
import torch
from ranks import run_ranks

from hpcps.comm.channel import Channel
from hpcps.core.config import CommConfig, CompressionConfig, RunConfig
from hpcps.ddp.gradients import reduction
from hpcps.engine.reduce.nccl import NcclGroup

pytestmark = pytest.mark.usefixtures("nccl")


def choose(job, dtype=torch.float32):
    device = torch.device("standin", job.worker_index)
    module = torch.nn.ParameterList(torch.zeros(4096, dtype=dtype).to(device) for _ in range(4))
    params = dict(module.named_parameters())
    return params, reduction.choose_reduction(job.loop.client, types.SimpleNamespace(module=module), params)


@pytest.mark.parametrize(("is_ddp", "overlaps"), [(True, False), (False, True)])
def test_nccl_sums_wait_for_the_end_of_a_ddp_scripts_backward(monkeypatch, is_ddp, overlaps):
    sums = []
    original = NcclGroup.sum_
    monkeypatch.setattr(NcclGroup, "sum_", lambda self, each: (sums.append(each.device), original(self, each)))

    def worker(job):
        params, chosen = choose(job)
        for _ in range(3):
            chosen.begin()
            device = params["0"].device
            before = sums.count(device)
            for index, param in enumerate(params.values()):
                param.grad = torch.full_like(param, 1.0 + job.worker_index)
                chosen.on_gradient(index)
            during = sums.count(device) - before
            chosen.average()
        chosen.close()
        return during > 0, sums.count(device) > before, params["0"].grad.cpu().unique().tolist()

    config = RunConfig(ddp=is_ddp, comm=CommConfig(reduce="servers", shard_bytes=4096))
    assert run_ranks(worker, num_workers=2, config=config).results == [(overlaps, True, [1.5])] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "gbit", "free_bytes", "keeps_torch"),
    [
        (torch.float32, 1, 1 << 30, False),
        (torch.float32, 100, 1 << 30, True),
        (torch.bfloat16, 1, 1 << 30, True),
        (torch.float32, 1, 1 << 16, True),
        (torch.float32, 0, 1 << 30, True),
    ],
    ids=["faster", "copies", "widening", "memory", "one host"],
)
def test_the_exchange_is_used_only_if_it_is_faster_with_its_copies_and_fits(
    monkeypatch, dtype, gbit, free_bytes, keeps_torch
):
    """With three servers, two hops take three quarters of a ring's time on the links."""
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", gbit * 1e9 / 8)
    monkeypatch.setattr("hpcps.transport.loopback._DEFAULT_BYTES_PER_S", gbit * 1e9 / 8)
    monkeypatch.setattr(reduction, "available_memory", lambda *_, **__: free_bytes)
    config = RunConfig(ddp=True)
    outcome = run_ranks(lambda job: choose(job, dtype)[1] is None, num_workers=3, num_servers=3, config=config)
    assert outcome.results == [keeps_torch] * 3


@pytest.mark.parametrize(
    ("settings", "has_racks", "keeps_torch"),
    [
        ({"compression": CompressionConfig(rules=("*=int8",))}, False, True),
        ({"comm": CommConfig(mode="p2p")}, False, True),
        ({}, True, True),
        ({"compression": CompressionConfig(rules=("*=int8",)), "comm": CommConfig(reduce="servers")}, False, False),
    ],
    ids=["compression", "transport", "racks", "forced"],
)
def test_one_gpu_without_room_keeps_the_scripts_all_reduce(monkeypatch, settings, has_racks, keeps_torch):
    monkeypatch.setattr(reduction, "available_memory", lambda device, *_, **__: 1 << (16 if device.index else 30))

    def worker(job):
        job.loop.client.has_racks = has_racks
        return choose(job)[1] is None

    outcome = run_ranks(worker, num_workers=2, config=RunConfig(ddp=True, **settings))
    assert outcome.results == [keeps_torch] * 2
    assert ("a GPU has no room" in outcome.of_event("path")[0]["reason"]) == keeps_torch
