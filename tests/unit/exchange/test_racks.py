"""Hosts behind a shared uplink reduce within their rack before using the uplink."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from faults import Faults
from ranks import Outcome, run_ranks
from test_two_hop import NUM_STEPS, NUMEL, config_of, exchange, left_out, true_means

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, CommConfig, RunConfig
from hpcps.policy.remeasure import RemeasureLinks
from hpcps.runtime.job import Job
from hpcps.transport.loopback import LoopbackTransport

LAYOUTS = {
    "a host each": ({}, {3, 4, 5}),
    "nodes": ({1: 1, 2: 1, 4: 4, 5: 4}, {3, 4, 5}),
    "a rack of one node": ({1: 1, 2: 1}, {3, 4, 5}),
    "a far server": ({}, {0, 4, 5}),
}
"""For a server and five workers: ranks that share a host, and those of the second rack."""


def in_racks(worker: Any, layout: str, config: RunConfig, **options: Any) -> Outcome:
    hosts, far = LAYOUTS[layout]

    def wired(job: Job) -> Any:
        job.loop.client.channel.transport.fabric.uplinks[frozenset(far)] = 1e8
        return worker(job)

    return run_ranks(wired, num_workers=5, config=config, hosts=hosts, **options)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_all_get_the_mean_and_the_uplink_carries_one_gradient_each_way(
    layout: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    far, crossed, write = LAYOUTS[layout][1], Counter[bool](), LoopbackTransport.write

    def counting(self: LoopbackTransport, rank: int, stream: Any, buffer: Any, *done: Any) -> None:
        crossed[rank in far] += buffer.size * ((rank in far) != (self.rank in far))
        write(self, rank, stream, buffer, *done)

    monkeypatch.setattr(LoopbackTransport, "write", counting)
    outcome = in_racks(exchange, layout, config_of(), faults=Faults(seed=1, delay_s=0.001))
    torch.testing.assert_close(outcome.results[0][0].double(), true_means(5), rtol=0, atol=1e-6)
    assert all(torch.equal(seen, outcome.results[0][0]) for seen, _ in outcome.results)
    assert [plan["num_racks"] for plan in outcome.of_event("exchange")] == [2]
    assert crossed == dict.fromkeys((True, False), NUM_STEPS * 4 * NUMEL)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("codec", ["int8", "topk:0.05"])
@pytest.mark.parametrize("replans", [False, True])
def test_the_residuals_of_relays_are_not_lost(
    layout: str, codec: str, replans: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RemeasureLinks, "decide", lambda *_, **__: replans)
    results = in_racks(exchange, layout, config_of(codec, comm=CommConfig(shard_bytes=1024, checksum=True))).results
    assert all(torch.equal(seen, results[0][0]) for seen, _ in results)
    applied = results[0][0].double().sum(0)
    torch.testing.assert_close(applied + left_out(results), true_means(5).sum(0), rtol=0, atol=1e-5)


@pytest.mark.slow
def test_a_resumed_run_has_the_bits_of_the_run_that_saved_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also where a new measurement would find no racks."""
    data = torch.randn(100, 600, generator=torch.Generator().manual_seed(0))

    def worker(job: Job) -> torch.Tensor:
        model = torch.nn.ParameterList([torch.zeros(600)])
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(data, 10, job)
        for _ in job.epochs(1):
            for batch in loader:
                optimizer.zero_grad()
                (batch - model[0]).square().mean().backward()
                optimizer.step()
        return model[0].detach()

    config = config_of("int8").replace(checkpoint=CheckpointConfig(dir=str(tmp_path), every="6", keep=9))
    whole = in_racks(worker, "a host each", config).results
    first, *later = sorted(tmp_path.glob("step-*"))
    assert int(first.name.partition("-")[2]) < 10
    for path in later:
        path.rename(path.with_name(f"later-{path.name}"))
    monkeypatch.setattr("hpcps.comm.link_probes.find_racks", lambda *_: [])
    torch.testing.assert_close(in_racks(worker, "a host each", config).results, whole, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "int8"])
def test_sections_give_the_mean(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcps.policy.racks.MAX_FAN_IN", 3)
    outcome = run_ranks(exchange, num_workers=7, config=config_of(codec))
    assert [plan["num_racks"] for plan in outcome.of_event("exchange")] == [3]
    applied = outcome.results[0][0].double().sum(0) + (left_out(outcome.results) if codec != "none" else 0)
    torch.testing.assert_close(applied, true_means(7).sum(0), rtol=0, atol=1e-5)
