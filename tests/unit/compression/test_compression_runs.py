"""Compression in whole jobs: no gradient is lost, byte counts are correct, and rules and ``auto`` take effect."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from clocks import simulate_time
from faults import Faults
from ranks import Outcome, run_ranks

import hpcps
import hpcps.torch as ht
from hpcps.comm.channel import Channel, Message
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.core.config import CommConfig, CompressionConfig, EmulateConfig, RunConfig, StalenessConfig, WindowConfig
from hpcps.errors import ConfigError
from hpcps.protocol.messages import PushHeader
from hpcps.runtime.job import Job
from hpcps.server.parts import ServerParts
from hpcps.worker.client import WorkerClient

pytestmark = pytest.mark.usefixtures("on_servers")

NUM_FEATURES, WIDTH, BATCH, RATE = 6, 200, 8, 0.5
CODECS = ("fp16", "bf16", "int8", "onebit", "topk:0.05")


def constant_gradients(seed: int, num_samples: int) -> torch.Tensor:
    """The gradient of ``sum of x`` is x, wherever the parameters stand."""
    return torch.randn(num_samples, NUM_FEATURES, generator=torch.Generator().manual_seed(seed))


def train(job: Job, x: torch.Tensor, *, epochs: int, pins: tuple[str, ...] = ()) -> tuple[np.ndarray, np.ndarray]:
    """Return the final parameters and the group's residual; ``pins`` has the codec of each epoch."""
    model = torch.nn.Linear(NUM_FEATURES, WIDTH, bias=False)
    torch.nn.init.zeros_(model.weight)
    factors = torch.linspace(0.01, 3.0, WIDTH)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(x), BATCH, job)
    for epoch in job.epochs(epochs):
        if pins:
            job.loop.client.compression.auto_codecs[0, "float32"] = CodecSpec.parse(pins[epoch])
        for (inputs,) in loader:
            optimizer.zero_grad()
            (model(inputs) * factors).sum(1).mean().backward()
            optimizer.step()
    residual = [job.loop.client.compression.take_residual(shard) for shard in job.loop.client.route.shards]
    return model.weight.detach().numpy().reshape(-1).copy(), np.concatenate(residual)


def expected(x: torch.Tensor, epochs: int) -> np.ndarray:
    """Parameters at the end if all is sent."""
    gradient = torch.linspace(0.01, 3.0, WIDTH).double()[:, None] * x.double().sum(0)[None, :]
    return (-RATE * epochs / BATCH * gradient).reshape(-1).numpy()


def check_all_arrived(outcome: Outcome, x: torch.Tensor, epochs: int) -> None:
    residual = sum(each.astype(np.float64) for _, each in outcome.results)
    want = expected(x, epochs)
    for values, _ in outcome.results:
        assert np.abs(values - RATE * residual - want).max() < 2e-4 * np.abs(want).max()
    assert np.abs(residual).max() > 0


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async", "hybrid"])
@pytest.mark.parametrize("codec", CODECS)
def test_unsent_values_stay_in_the_residual_in_every_mode(mode: str, codec: str) -> None:
    x, epochs = constant_gradients(3, 96), 5
    outcome = run_ranks(
        lambda job: train(job, x, epochs=epochs),
        num_workers=4,
        num_servers=2,
        config=RunConfig(
            sync_mode=mode,
            sync_group_size=2,
            window=WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=0.001),
            staleness=StalenessConfig(decay="none"),
            comm=CommConfig(shard_bytes=1024, checksum=True),
            compression=CompressionConfig(rules=(f"*={codec}",)),
        ),
        faults=Faults(seed=1, delay_s=0.001, drop_frac=0.1, repeat_frac=0.2),
    )
    assert {job.loop.client.grouping.generation > 0 for job in outcome.jobs} == {mode != "sync"}
    check_all_arrived(outcome, x, epochs)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "onebit", "topk:0.05"])
def test_the_residual_survives_a_regrouping(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Speeds are measured in one group, which has a residual by the time it is split in two."""
    before: list[dict[int, np.ndarray]] = []
    after: list[dict[int, np.ndarray]] = []
    pool = WorkerClient._pool_residuals

    def residuals(client: WorkerClient) -> dict[int, np.ndarray]:
        found = {key: encoder.residual() for key, encoder in client.compression._encoders.items()}
        return {key: residual.copy() for key, residual in found.items() if residual is not None}

    def note(self: WorkerClient) -> None:
        before.append(residuals(self))
        pool(self)
        after.append(residuals(self))

    monkeypatch.setattr(WorkerClient, "_pool_residuals", note)
    simulate_time(monkeypatch)
    x = constant_gradients(3, 96)
    config = RunConfig(
        sync_mode="hybrid",
        heterogeneous=True,
        sync_group_size=2,
        emulate=EmulateConfig(speeds=(2.0, 2.0, 1.0, 1.0), sample_s=10.0),
        comm=CommConfig(shard_bytes=1024),
        compression=CompressionConfig(rules=(f"*={codec}",)),
    )
    outcome = run_ranks(lambda job: train(job, x, epochs=3), num_workers=4, num_servers=2, config=config)
    shards = outcome.jobs[0].loop.client.route.shards
    assert [job.loop.client.grouping.generation for job in outcome.jobs] == [1] * 4
    for shard in shards:
        (residual,) = (each[shard.key] for each in before if shard.key in each)  # the one group has one owner a shard
        assert residual.any(), "there was nothing to carry over"
        now = [each[shard.key] for each in after if shard.key in each]
        assert len(now) == 2
        assert all(np.array_equal(each, residual) for each in now)


@pytest.mark.slow
def test_codec_switches_at_run_time_keep_the_residual() -> None:
    pins = ("topk:0.01", "int8", "onebit", "fp16", "topk:0.05", "none", "bf16")
    x = constant_gradients(4, 32)
    outcome = run_ranks(
        lambda job: train(job, x, epochs=len(pins), pins=pins),
        num_workers=2,
        config=RunConfig(comm=CommConfig(shard_bytes=1024), compression=CompressionConfig(rules=("*=auto",))),
    )
    check_all_arrived(outcome, x, len(pins))


def test_a_switch_to_none_flushes_the_residual() -> None:
    x = constant_gradients(5, 32)
    outcome = run_ranks(
        lambda job: train(job, x, epochs=3, pins=("topk:0.01", "onebit", "none")),
        num_workers=2,
        config=RunConfig(compression=CompressionConfig(rules=("*=auto",))),
    )
    assert all(not residual.any() for _, residual in outcome.results)
    for values, _ in outcome.results:
        np.testing.assert_allclose(values, expected(x, 3), rtol=1e-4, atol=1e-4)


def test_without_feedback_there_is_no_residual_and_some_gradient_is_lost() -> None:
    x = constant_gradients(6, 32)
    config = CompressionConfig(rules=("*=topk:0.01",), error_feedback=False)
    outcome = run_ranks(lambda job: train(job, x, epochs=2), num_workers=2, config=RunConfig(compression=config))
    want = expected(x, 2)
    for values, residual in outcome.results:
        assert not residual.any()
        assert np.linalg.norm(values - want) > 0.5 * np.linalg.norm(want)


# --- rules and volume ------------------------------------------------------------------------------------------------


class Mixed(torch.nn.Module):
    """An embedding and a dense part."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(300, 8)
        self.dense = torch.nn.Linear(8, 40)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.dense(self.embedding(ids))
        return found


def train_mixed(job: Job) -> None:
    torch.manual_seed(0)
    model = Mixed()
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    data = torch.utils.data.TensorDataset(torch.arange(64) % 300)
    for _ in job.epochs(2):
        for (ids,) in ht.DistributedLoader(data, 8, job):
            optimizer.zero_grad()
            model(ids).square().mean().backward()
            optimizer.step()


@pytest.fixture
def arrivals(monkeypatch: pytest.MonkeyPatch) -> list[tuple[PushHeader, int]]:
    """Header and bytes of every push that servers take."""
    found: list[tuple[PushHeader, int]] = []
    take = ServerParts._on_push

    def note(self: ServerParts, header: PushHeader, message: Message) -> None:
        found.append((header, len(message.head) + message.body.size))
        take(self, header, message)

    monkeypatch.setattr(ServerParts, "_on_push", note)
    return found


def test_each_parameter_is_encoded_as_its_rule_says(arrivals: list[tuple[PushHeader, int]]) -> None:
    config = RunConfig(
        comm=CommConfig(shard_bytes=4096),
        compression=CompressionConfig(rules=("embedding.*=fp16", "dense.weight=int8")),
    )
    outcome = run_ranks(train_mixed, num_workers=2, num_servers=2, config=config)
    shards = outcome.jobs[0].loop.client.route.shards
    assert [(shard.codec, shard.numel) for shard in shards] == [
        ("fp16", 800), ("fp16", 800), ("fp16", 800), ("int8", 320), ("none", 40),
    ]  # fmt: skip
    pushed = {(header.key, header.codec, header.payload_bytes) for header, _ in arrivals if header.clock > 0}
    assert pushed == {
        (0, Codec.FP16, 1600), (1, Codec.FP16, 1600), (2, Codec.FP16, 1600),
        (3, Codec.INT8, 320 + 2), (4, Codec.NONE, 160),
    }  # fmt: skip


def test_the_reported_volume_is_what_the_servers_got(arrivals: list[tuple[PushHeader, int]]) -> None:
    rules = CompressionConfig(rules=("embedding.*=topk:0.1", "*=fp16"))
    outcome = run_ranks(train_mixed, num_workers=2, num_servers=2, config=RunConfig(compression=rules))
    for job, events in zip(outcome.jobs, outcome.worker_events, strict=True):
        steps = [fields for name, fields in events if name == "step"]
        mine = [(header, size) for header, size in arrivals if header.sender == job.rank]
        assert sum(step["push_bytes"] for step in steps) == sum(size for _, size in mine)
        values = [header.numel * 4 for header, _ in mine if header.clock > 0]
        assert sum(step["raw_bytes"] for step in steps) == sum(values)
        per_step = [sum(size for header, size in mine if header.clock == clock) for clock in range(2, 1 + len(steps))]
        assert [step["push_bytes"] for step in steps[1:]] == per_step, "a sync step waits for its own pushes"
    assert sum(size for _, size in arrivals) < sum(header.numel * 4 for header, _ in arrivals)
    gradients = [header for header, _ in arrivals if header.clock > 0]
    assert sum(stats.payload_bytes for stats in outcome.stats) == sum(header.payload_bytes for header in gradients)
    assert sum(stats.raw_bytes for stats in outcome.stats) == 4 * sum(header.numel for header in gradients)


def test_a_rule_without_a_match_is_an_error_before_training() -> None:
    config = RunConfig(compression=CompressionConfig(rules=("embeding.*=fp16",)))
    with pytest.raises(ConfigError, match=r"pattern matches none of 3 trainable parameters; .*'embedding\.weight'"):
        run_ranks(train_mixed, num_workers=1, config=config)


def test_one_process_has_no_link_and_does_not_compress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
    results = []
    for rules in ((), ("*=topk:0.01",)):
        with hpcps.init(compression=CompressionConfig(rules=rules)) as job:
            torch.manual_seed(0)
            model = torch.nn.Linear(4, 4)
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
            model(torch.ones(2, 4)).square().sum().backward()
            optimizer.step()
            results.append(model.weight.detach().clone())
    assert torch.equal(*results)


# --- what is not finite ------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_non_finite_values_are_reported_and_sent_but_never_enter_the_residual(codec: str) -> None:
    x = constant_gradients(7, 16)
    x[5, 2] = float("nan")
    config = RunConfig(comm=CommConfig(shard_bytes=1024), compression=CompressionConfig(rules=(f"*={codec}",)))
    outcome = run_ranks(lambda job: train(job, x, epochs=2), num_workers=2, config=config)
    for values, residual in outcome.results:
        there = np.isnan(values.reshape(WIDTH, NUM_FEATURES)[:, 2])
        assert there.any() if codec.startswith("topk") else there.all(), "top-k sends as many as it may"
        assert np.isfinite(residual).all()
    notes = outcome.of_event("not_finite")
    assert notes
    assert all(note["num_elems"] > 0 for note in notes)


# --- auto ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("bytes_per_s", "expected"), [(1e5, Codec.INT8), (1e13, Codec.NONE)])
def test_auto_follows_the_link(
    bytes_per_s: float, expected: Codec, monkeypatch: pytest.MonkeyPatch, arrivals: list
) -> None:
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", bytes_per_s)
    config = RunConfig(compression=CompressionConfig(rules=("*=auto",)))
    outcome = run_ranks(lambda job: train(job, constant_gradients(8, 32), epochs=1), num_workers=1, config=config)
    assert {header.codec for header, _ in arrivals} == {expected}
    assert outcome.of_event("path")[0]["codec"] == expected.name.lower()


def test_weights_of_zero_leave_the_residual_unchanged() -> None:
    x = constant_gradients(10, 16)

    def worker(job: Job) -> list[np.ndarray]:
        model = torch.nn.Linear(NUM_FEATURES, WIDTH, bias=False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, job)
        shards = job.loop.client.route.shards
        residual = []
        for index, (inputs,) in enumerate(ht.DistributedLoader(torch.utils.data.TensorDataset(x), 4, job)):
            optimizer.zero_grad()
            optimizer.set_batch_weight(1.0 if index == 0 else 0.0)
            model(inputs).sum(1).mean().backward()
            optimizer.step()
            assert job.loop.client.compression.volume()["push_bytes"] < (9000 if index == 0 else 500)
            residual.append(job.loop.client.compression.take_residual(shards[0]))
            job.loop.client.compression.set_residual(shards[0], residual[-1].copy())
        return residual

    config = RunConfig(compression=CompressionConfig(rules=("*=topk:0.01",)))
    (residual,) = run_ranks(worker, num_workers=1, config=config).results
    assert residual[0].any()
    assert all(np.array_equal(each, residual[0]) for each in residual[1:])
