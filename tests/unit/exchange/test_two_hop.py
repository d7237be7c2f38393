"""In-process jobs over the two-hop exchange: the sums under any placement, and the codecs' residuals."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from faults import Faults
from ranks import run_ranks
from scripted_groups import cycle, follow

import hpcps.torch as ht
from hpcps.core.config import (
    CheckpointConfig,
    CommConfig,
    CompressionConfig,
    PartitionConfig,
    RunConfig,
    StalenessConfig,
)
from hpcps.errors import ProtocolError
from hpcps.policy.remeasure import RemeasureLinks
from hpcps.runtime.job import Job
from hpcps.transport.loopback import LoopbackTransport
from hpcps.transport.tags import Stream

NUMEL, NUM_STEPS = 6000, 6
SMALL = CommConfig(shard_bytes=1024)
HOSTS = {
    "apart": {},
    "two nodes": {1: 1, 2: 1, 3: 3, 4: 3},
    "uneven": {0: 0, 1: 0, 2: 0, 3: 0},
    "one": dict.fromkeys(range(5), 0),
}
"""For a server and four workers."""


def config_of(codec: str = "none", **settings: Any) -> RunConfig:
    return RunConfig(compression=CompressionConfig(rules=(f"*={codec}",)), **{"comm": SMALL, **settings})


def gradient_of(worker: int, step: int) -> torch.Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(100 * worker + step))


def true_means(num_workers: int = 4, num_steps: int = NUM_STEPS) -> torch.Tensor:
    return (
        torch.stack([sum(gradient_of(w, step).double() for w in range(num_workers)) for step in range(num_steps)])
        / num_workers
    )


def exchange(
    job: Job, before: Callable[[Job, int], object] = lambda job, step: None, gradient: Any = gradient_of
) -> tuple[torch.Tensor, Any]:
    """The gradients that a worker saw in each step, and its residuals at the end."""
    model = torch.nn.ParameterList([torch.zeros(NUMEL // 3) for _ in range(3)])
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job, loss="mean")
    seen = []
    for step in range(NUM_STEPS):
        before(job, step)
        optimizer.zero_grad()
        (torch.cat(list(model)) * gradient(job.worker_index, step)).sum().backward()
        seen.append(torch.cat([param.grad for param in model]))
        if seen[-1].isfinite().all():
            optimizer.step()
    return torch.stack(seen), job.loop.stepper.gradients.reducer.residuals()


def left_out(results: list[Any]) -> torch.Tensor:
    total = np.zeros((3, NUMEL // 3))
    for _, residuals in results:
        for index, values in (*residuals.push.items(), *residuals.response.items()):
            total[index] += values
    return torch.from_numpy(total.reshape(-1))


@pytest.mark.slow
@pytest.mark.parametrize("hosts", HOSTS)
def test_all_members_get_the_mean(hosts: str) -> None:
    outcome = run_ranks(exchange, num_workers=4, config=config_of(), hosts=HOSTS[hosts])
    torch.testing.assert_close(outcome.results[0][0].double(), true_means(), rtol=0, atol=1e-6)
    assert all(torch.equal(seen, outcome.results[0][0]) for seen, _ in outcome.results)
    (plan,) = outcome.of_event("exchange")
    assert plan["num_nodes"] == {"apart": 4, "two nodes": 2, "uneven": 2, "one": 1}[hosts]
    assert sum(stats.num_pushes for stats in outcome.stats) == 0


@pytest.mark.slow
@pytest.mark.parametrize("hosts", HOSTS)
@pytest.mark.parametrize("codec", ["none", "int8"])
def test_a_collective_gives_the_mean_uncompressed(hosts: str, codec: str, caplog: pytest.LogCaptureFixture) -> None:
    config = config_of(codec, comm=SMALL.replace(reduce="mpi"))
    outcome = run_ranks(exchange, num_workers=4, config=config, hosts=HOSTS[hosts])
    for seen, _ in outcome.results:
        torch.testing.assert_close(seen.double(), true_means(), rtol=0, atol=1e-6)
    assert [plan["is_collective"] for plan in outcome.of_event("exchange")] == [True]
    assert caplog.text.count("gradients are sent uncompressed") == (codec != "none")


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["apart", "two nodes"])
@pytest.mark.parametrize("codec", ["none", "int8", "fp16"])
def test_no_bit_depends_on_placement_chunk_size_or_arrival(
    monkeypatch: pytest.MonkeyPatch, codec: str, hosts: str
) -> None:
    expected = run_ranks(exchange, num_workers=4, config=config_of(codec), hosts=HOSTS[hosts])

    def change_links(job: Job, step: int) -> None:
        if job.is_first:
            job.loop.client.channel.transport.fabric.rates.update(
                {rank: 1e8 * (1 + (rank + step) % 5) for rank in range(5)}
            )

    monkeypatch.setattr(RemeasureLinks, "decide", lambda *_, **__: True)
    got = run_ranks(
        lambda job: exchange(job, change_links),
        num_workers=4,
        config=config_of(codec, comm=CommConfig(shard_bytes=2048, checksum=True)),
        hosts=HOSTS[hosts],
        faults=Faults(seed=1, delay_s=0.001),
    )
    assert len({tuple(plan["fractions"]) for plan in got.of_event("exchange")}) > 1, "placement must follow the links"
    assert all(torch.equal(seen, expected.results[0][0]) for seen, _ in got.results)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["apart", "two nodes", "one"])
@pytest.mark.parametrize("codec", ["bf16", "int8", "onebit", "topk:0.05"])
def test_applied_updates_and_residuals_add_up_to_the_gradients(codec: str, hosts: str) -> None:
    results = run_ranks(exchange, num_workers=4, config=config_of(codec), hosts=HOSTS[hosts]).results
    applied = results[0][0].double().sum(0)
    assert all(torch.equal(seen, results[0][0]) for seen, _ in results)
    assert results[0][1].push and results[0][1].response, "both hops are compressed"
    assert (applied - true_means().sum(0)).abs().max() > 1e-3
    torch.testing.assert_close(applied + left_out(results), true_means().sum(0), rtol=0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "frac"), [("none", 1.0), ("int8", 0.251)])
def test_the_bytes_of_a_worker_are_those_of_the_plan(codec: str, frac: float) -> None:
    outcome = run_ranks(exchange, num_workers=4, config=config_of(codec))
    for step in outcome.of_event("step"):
        assert step["push_bytes"] == pytest.approx(frac * 4 * NUMEL * 4 / 3, rel=0.07)
        assert step["push_bytes"] == pytest.approx(frac * step["raw_bytes"], rel=0.01)


def test_chunks_are_sent_during_backward_in_its_order(monkeypatch: pytest.MonkeyPatch) -> None:
    def worker(job: Job) -> list[int]:
        layers = torch.nn.ModuleList(torch.nn.Linear(32, 32, bias=False) for _ in range(3))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(layers.parameters(), lr=0.1), layers, job, loss="mean")
        readiness, started = job.loop.stepper.gradients._reduction._readiness, []
        for _ in range(2):
            x = torch.ones(2, 32)
            for index in (1, 2, 0):  # not the order in which they were made
                x = layers[index](x)
                x.register_hook(lambda _: started.append(readiness.num_started * (readiness.num_started < 12)))
            optimizer.zero_grad()
            x.sum().backward()
            optimizer.step()
        return started

    assert run_ranks(worker, num_workers=2, config=config_of()).results == [[0, 0, 0, 0, 4, 8]] * 2


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["fp16", "int8", "topk:0.05"])
def test_an_infinite_gradient_is_seen_by_all_and_leaves_nothing_behind(codec: str) -> None:
    def gradient(worker: int, step: int) -> torch.Tensor:
        values = gradient_of(worker, step) * (1000 if step == 2 else 1)
        values[7] = torch.inf if (worker, step) == (1, 2) else values[7]
        return values

    outcome = run_ranks(lambda job: exchange(job, gradient=gradient), num_workers=4, config=config_of(codec))
    seen = outcome.results[0][0]
    assert seen.isfinite().all(1).tolist() == [step != 2 for step in range(NUM_STEPS)]
    after = seen[3:].double().sum(0) + left_out(outcome.results)
    torch.testing.assert_close(after, true_means()[3:].sum(0), rtol=0, atol=1e-5)
    assert [each["num_elems"] for each in outcome.of_event("not_finite")] == [1]


def test_scaled_gradients_travel_as_bf16(caplog: pytest.LogCaptureFixture) -> None:
    outcome = run_ranks(
        lambda job: exchange(job, gradient=lambda *at: 2.0**18 * gradient_of(*at)),
        num_workers=4,
        config=config_of("fp16"),
    )
    torch.testing.assert_close(outcome.results[0][0].double() / 2**18, true_means(), rtol=0, atol=0.03)
    assert "gradients are sent as bf16: gradients are scaled" in caplog.text


def test_a_script_that_discards_every_other_gradient_gets_a_dense_codec(caplog: pytest.LogCaptureFixture) -> None:
    def worker(job: Job) -> torch.Tensor:
        model = torch.nn.Linear(NUMEL, 1, bias=False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="mean")
        for number in range(10):
            optimizer.zero_grad()
            model(gradient_of(0, 0)).backward()
            if number % 2:
                optimizer.step()
        return model.weight.grad[0]

    for seen in run_ranks(worker, num_workers=2, config=config_of("topk:0.1")).results:
        torch.testing.assert_close(seen, gradient_of(0, 0), rtol=0, atol=0.1)
    assert "gradients are sent as int8: topk:0.1 needs its residuals" in caplog.text


def test_a_damaged_payload_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    write = LoopbackTransport.write

    def damage(self: LoopbackTransport, rank: int, stream: Stream, buffer: Any, done: Any = None) -> None:
        buffer[0] ^= 1
        write(self, rank, stream, buffer, done)

    monkeypatch.setattr(LoopbackTransport, "write", damage)
    with pytest.raises(ProtocolError, match=r"gradient chunk from rank .: its checksum does not match"):
        run_ranks(exchange, num_workers=2, config=config_of(comm=CommConfig(checksum=True)), timeout_s=10)


def test_a_server_that_is_freed_sums_nothing() -> None:
    def worker(job: Job) -> None:
        model = torch.nn.Linear(NUMEL, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="mean")
        for step in range(14):
            if step == 2:
                job.use_servers([0])
                route = job.loop.client
                route.control.wait("the move", until=lambda route=route: not route.route.shards_of(1))
            optimizer.zero_grad()
            model(torch.ones(NUMEL)).backward()
            optimizer.step()

    plans = run_ranks(worker, num_workers=3, num_servers=2, config=config_of()).of_event("exchange")
    assert [plan["hosts"][3:] for plan in plans] == [[[0], [1]], [[0]]]


# --- across checkpoints and regrouping --------------------------------------------------------------------

POINTS = torch.randn(12 * 6, 600, generator=torch.Generator().manual_seed(2))


def linear(job: Job, epochs: int = 2) -> tuple[torch.Tensor, Any]:
    """The loss is linear, so the weights are the sum of all gradients that were applied."""
    model = torch.nn.Linear(600, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job, shuffle=False)
    for _ in job.epochs(epochs):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
    steps, client = job.loop.stepper, job.loop.client
    if steps.site.on_servers:
        residual = [client.compression.take_residual(shard) for shard in client.route.shards]
        return model.weight.detach()[0], np.concatenate(residual)
    residuals = steps.gradients.reducer.residuals()
    return model.weight.detach()[0], residuals.push.get(0, 0) + residuals.response.get(0, 0)


def check_conserved(results: list[Any], epochs: int = 2) -> None:
    weight, residual = results[0][0], torch.from_numpy(sum(each for _, each in results))
    assert residual.abs().max() > 0.1
    torch.testing.assert_close(residual - weight, epochs * POINTS.view(6, 12, -1).mean(1).sum(0), rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["apart", "two nodes"])
def test_a_compressed_job_resumes_to_the_bit(tmp_path: Path, hosts: str) -> None:
    config = config_of("topk:0.05", checkpoint=CheckpointConfig(dir=str(tmp_path)))
    whole = run_ranks(linear, num_workers=4, config=config_of("topk:0.05"), hosts=HOSTS[hosts]).results
    run_ranks(lambda job: linear(job, 1), num_workers=4, config=config, hosts=HOSTS[hosts])
    resumed = run_ranks(linear, num_workers=4, config=config, hosts=HOSTS[hosts])
    assert len(resumed.of_event("step")) == 4 * 6
    assert torch.equal(resumed.results[0][0], whole[0][0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "num_workers"),
    [("workers", "servers", 4), ("servers", "workers", 4), ("workers", "workers", 3)],
)
def test_residuals_survive_a_resume_in_another_setting(
    tmp_path: Path, before: str, after: str, num_workers: int
) -> None:
    config = config_of("topk:0.05", checkpoint=CheckpointConfig(dir=str(tmp_path)))
    run_ranks(lambda job: linear(job, 1), num_workers=4, config=config.replace(optimizer_on=before))
    config = config.replace(optimizer_on=after)
    check_conserved(run_ranks(linear, num_workers=num_workers, num_servers=2, config=config).results)


@pytest.mark.slow
def test_residuals_follow_the_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    follow(monkeypatch, cycle(([[1, 2], [3, 4]], [[1, 2, 3, 4]])))
    config = config_of(
        "topk:0.05",
        sync_mode="hybrid",
        heterogeneous=True,
        partition=PartitionConfig(min_batch_size=3, max_batch_size=3),
        staleness=StalenessConfig(decay="none"),
    )
    outcome = run_ranks(lambda job: linear(job, 12), num_workers=4, config=config)
    assert [each["on"] for each in outcome.of_event("optimizer")] == ["servers"]
    assert len(outcome.of_event("grouping")) >= 3
    check_conserved(outcome.results, 12)


@pytest.mark.slow
def test_auto_compresses_the_push_of_the_slow_link_and_the_responses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LoopbackTransport, "declared_bytes_per_s", lambda self, *_: 1e5 if self.rank == 4 else 1e10)
    outcome = run_ranks(exchange, num_workers=4, config=config_of("auto"))
    (plan,) = outcome.of_event("exchange")
    assert (plan["push_codecs"], plan["reply_codec"]) == (["none", "none", "none", "int8"], "int8")
    for seen, _ in outcome.results:
        torch.testing.assert_close(seen.double(), true_means(), rtol=0, atol=0.05)
