"""The exchange in place of a DDP script's all-reduce: what its trial counts, and when its NCCL sums may run."""

from __future__ import annotations

import types

import pytest
import torch
from ranks import run_ranks

from hpcps.core.config import CommConfig, CompressionConfig, RunConfig
from hpcps.ddp.gradients import reduction
from hpcps.torch.reduce.intra_node_allreduce import IntraNodeAllReduce
from hpcps.worker import path_trials

pytestmark = pytest.mark.usefixtures("nccl")


def choose(job, dtype=torch.float32):
    device = torch.device("standin", job.worker_index)
    module = torch.nn.ParameterList(torch.zeros(4096, dtype=dtype).to(device) for _ in range(4))
    params = dict(module.named_parameters())
    return params, reduction.choose_reduction(job.loop.client, types.SimpleNamespace(module=module), params)


@pytest.mark.parametrize(("is_ddp", "overlaps"), [(True, False), (False, True)])
def test_nccl_sums_wait_for_the_end_of_a_ddp_scripts_backward(monkeypatch, is_ddp, overlaps):
    sums = []
    original = IntraNodeAllReduce.sum_
    monkeypatch.setattr(IntraNodeAllReduce, "sum_", lambda self, each: (sums.append(each.device), original(self, each)))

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
    ("dtype", "copy_s", "free_bytes", "keeps_torch"),
    [
        (torch.float32, 0.0, 1 << 30, False),
        (torch.float32, 1.0, 1 << 30, True),
        (torch.bfloat16, 0.0, 1 << 30, True),
        (torch.float32, 0.0, 1 << 16, True),
    ],
    ids=["faster", "copies", "widening", "memory"],
)
def test_the_exchange_is_used_only_if_it_is_faster_with_its_copies_and_fits(
    monkeypatch, dtype, copy_s, free_bytes, keeps_torch
):
    measure = path_trials._time_against_torch

    def with_fixed_rates(client, model_bytes, path, _, *, staging, own_rate):
        """torch sums 1 MB/s, and the exchange 1.5 MB/s without its copies."""
        return measure(client, model_bytes, path, lambda size: lambda: size / 1e6, staging=staging, own_rate=1.5e6)

    monkeypatch.setattr(path_trials, "_time_against_torch", with_fixed_rates)
    monkeypatch.setattr(path_trials, "_best_s", lambda _, run, **__: run() or copy_s)
    monkeypatch.setattr(reduction, "available_memory", lambda *_, **__: free_bytes)
    outcome = run_ranks(lambda job: choose(job, dtype)[1] is None, num_workers=2, config=RunConfig(ddp=True))
    assert outcome.results == [keeps_torch] * 2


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
def test_one_gpu_without_room_keeps_the_scripts_all_reduce_also_without_a_trial(
    monkeypatch, caplog, settings, has_racks, keeps_torch
):
    monkeypatch.setattr(reduction, "available_memory", lambda device, *_, **__: 1 << (16 if device.index else 30))

    def worker(job):
        job.loop.client.has_racks = has_racks
        return choose(job)[1] is None

    assert run_ranks(worker, num_workers=2, config=RunConfig(ddp=True, **settings)).results == [keeps_torch] * 2
    assert caplog.text.count("sent uncompressed: a GPU has no room") == (keeps_torch and "compression" in settings)
