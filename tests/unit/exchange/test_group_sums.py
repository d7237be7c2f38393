"""One reducer serves every group: as groups change, with the servers' optimizer, compressed, and by MPI."""

from __future__ import annotations

import copy

import pytest
import torch
from group_sum_cases import run
from parameter_habits import BATCH, MODEL, POINTS
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, RunConfig

pytestmark = pytest.mark.slow
GROUPINGS = ([[1, 2], [3, 4]], [[1], [2, 3, 4]], [[1, 2, 3, 4]], [[1, 4], [2, 3]])


@pytest.mark.parametrize("local_steps", ["off", 2])
@pytest.mark.parametrize(("reduce", "codec"), [("auto", "none"), ("auto", "int8"), ("mpi", "none"), ("torch", "none")])
def test_groups_that_change_sum_every_gradient_once(monkeypatch, local_steps, reduce, codec):
    outcome, expected = run(monkeypatch, GROUPINGS, reduce=reduce, codec=codec, local_steps=local_steps, num_servers=2)
    for weights, _ in outcome.results:
        torch.testing.assert_close(weights, expected, rtol=1e-5 if codec == "none" else 5e-3, atol=0)
    plans = outcome.results[1][1]
    assert {len(plan.nodes) for plan in plans} == {2, 3, 4}
    assert {(plan.is_collective, plan.segments[0].response) for plan in plans} == {(reduce != "auto", codec)}
    libraries = {event["library"] for event in outcome.of_event("exchange")}
    assert libraries == {"" if reduce == "auto" else "mpi"}


def test_each_group_with_local_steps_has_a_server_of_its_own_and_no_top_k(monkeypatch):
    outcome, _ = run(monkeypatch, GROUPINGS[:1], codec="topk:0.1", local_steps=2, num_servers=2)
    plans = [plans[-1] for _, plans in outcome.results[::2]]
    assert [sorted(plan.in_flight_bytes) for plan in plans] == [[0, 2, 3], [1, 4, 5]]
    assert {plan.segments[0].response for plan in plans} == {"int8"}


@pytest.mark.parametrize("gradients", ["replicated", "sharded"])
def test_a_compressed_sum_for_the_servers_optimizer_resumes_bit_for_bit(tmp_path, gradients):
    def train(name, num_epochs):
        def worker(job):
            model = copy.deepcopy(MODEL)
            sgd = torch.optim.SGD(model.parameters(), lr=0.1)
            optimizer = ht.DistributedOptimizer(sgd, model, job, gradients=gradients)
            loader = ht.DistributedLoader(POINTS, BATCH, job)
            for _ in job.epochs(num_epochs):
                for x in loader:
                    optimizer.zero_grad()
                    model(x).square().mean().backward()
                    optimizer.step()
            return list(model.parameters())

        config = RunConfig(
            optimizer_on="servers",
            comm=CommConfig(shard_bytes=2048),
            compression=CompressionConfig(rules=("*=int8",), responses="off"),
            checkpoint=CheckpointConfig(dir=str(tmp_path / name)),
        )
        return run_ranks(worker, num_workers=3, config=config, hosts={0: 0, 1: 1, 2: 1, 3: 2})

    whole = train("whole", 2)
    train("resumed", 1)
    torch.testing.assert_close(train("resumed", 2).results, whole.results, rtol=0, atol=0)
    assert whole.of_event("exchange")[0]["push_codecs"] == ["int8", "int8"]
