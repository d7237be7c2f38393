"""The two-hop exchange of workers with devices: the same bits as on the host, with few host-device copies."""

from __future__ import annotations

import itertools
import threading
from functools import partial
from pathlib import Path
from typing import Any

import collectives
import pytest
import torch
from ranks import run_ranks
from test_training import CHANGES, KIND, SMALL, counts, crossed, train

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, CompressionConfig, RunConfig
from hpcps.engine.device.devices import accelerator
from hpcps.engine.device.encoder import DeviceEncoder, choose_encoder
from hpcps.engine.reduce.chunk_transfers import ChunkTransfers
from hpcps.engine.server.on_device import responses_on
from hpcps.errors import ConfigError, NotBuiltError
from hpcps.exchange import aggregator
from hpcps.policy.remeasure import RemeasureLinks

mock_device = pytest.mark.usefixtures("mock_device")

SPARE = f"{KIND}:{min(1, accelerator().device_count() - 1)}"
TWO_NODES = {1: 1, 2: 1, 3: 3}


def config_of(codec: str, **settings: Any) -> RunConfig:
    compression = CompressionConfig(rules=(f"*={codec}",), where="device")
    return RunConfig(**{"comm": SMALL.comm, "compression": compression, **settings})


def run(device: str, config: RunConfig, **options: Any) -> list[Any]:
    return run_ranks(lambda job: train(job, device, CHANGES["clips"]), num_workers=3, config=config, **options).results


def on_host(config: RunConfig, **options: Any) -> list[Any]:
    """The result if the host encodes. A GPU still computes the gradients, because it rounds them differently."""
    if KIND != "cuda":
        return run("cpu", config, **options)
    compression = config.compression.replace(where="host")
    return run(KIND, config.replace(compression=compression), **options)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize("sums", ["host", "nccl"])
def test_each_host_sums_by_itself_first(
    codec: str,
    sums: str,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With new plans on the way, which move the residuals off the devices and back."""
    if sums == "nccl":
        request.getfixturevalue(sums)
    monkeypatch.setattr(RemeasureLinks, "decide", lambda *_, **__: True)
    monkeypatch.setattr("hpcps.engine.reduce.nccl._describe", on_two_hosts)
    with caplog.at_level("INFO"):
        got = run(KIND, config_of(codec), hosts=TWO_NODES)
    assert caplog.text.count("2 GPUs of this host sum gradients by NCCL") == 2 * (sums == "nccl")
    torch.testing.assert_close(got, on_host(config_of(codec), hosts=TWO_NODES), rtol=0, atol=0)


def on_two_hosts(client: Any, device: torch.device) -> list[float]:
    """Host, kind of GPU and GPU; zeros for a worker without NCCL."""
    has_nccl = getattr(torch.distributed, "ProcessGroupNCCL", None) is collectives.ProcessGroupNCCL
    return [TWO_NODES[client.rank], 1, client.rank] if has_nccl and device.type != "cpu" else [0, 0, 0]


@pytest.mark.slow
@mock_device
def test_workers_with_and_without_a_device_train_together() -> None:
    def worker(job: Any) -> list[Any]:
        return train(job, KIND if job.worker_index else "cpu", CHANGES["clips"])

    got = run_ranks(worker, num_workers=3, config=config_of("int8"), hosts=TWO_NODES).results
    torch.testing.assert_close(got, run("cpu", config_of("int8"), hosts=TWO_NODES), rtol=0, atol=0)


@pytest.mark.slow
def test_residuals_on_devices_are_in_a_checkpoint(tmp_path: Path) -> None:
    config = config_of("topk:0.1", checkpoint=CheckpointConfig(dir=str(tmp_path), every="5", keep=9))
    whole = run(KIND, config)
    for path in sorted(tmp_path.glob("step-*"))[1:]:
        path.rename(path.with_name(f"later-{path.name}"))
    torch.testing.assert_close(run(KIND, config), whole, rtol=0, atol=0)


@pytest.mark.slow
@mock_device
@pytest.mark.parametrize(("codec", "frac"), [("none", 1.0), ("int8", 0.252)])
def test_only_payloads_are_copied_and_no_parameters(codec: str, frac: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeviceEncoder, "should_sum", lambda *_, **__: False)
    num_elems, (bytes_in, bytes_out, num_waits) = crossed(
        config_of(codec, comm=RunConfig().comm), width=100, num_workers=2
    )
    assert bytes_in == pytest.approx(2 * 4 * num_elems * frac, rel=0.01)
    assert bytes_out == pytest.approx(2 * 4 * num_elems * frac, rel=0.01)
    assert num_waits <= 2


@pytest.mark.slow
@mock_device
def test_workers_sum_and_encode_their_chunks_on_their_devices() -> None:
    """The server is beside a worker and sums nothing: two more parts go in, and one response comes out."""
    num_elems, (bytes_in, bytes_out, num_waits) = crossed(
        config_of("int8", comm=RunConfig().comm), width=100, num_workers=2, hosts={0: 1, 1: 1, 2: 2}
    )
    assert bytes_in == pytest.approx((2 + 2) * 4 * num_elems * 0.252, rel=0.01)
    assert bytes_out == pytest.approx((2 + 1) * 4 * num_elems * 0.252, rel=0.01)
    assert num_waits <= 2


@pytest.mark.usefixtures("nccl")
def test_a_sum_is_copied_once_per_node_and_is_bit_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcps.engine.reduce.nccl._describe", on_two_hosts)
    factors = torch.tensor([-0.0, 0.0, 1e-42, -3.0]).repeat(1000)

    def worker(job: Any, kind: str) -> torch.Tensor:
        place = torch.device(kind, job.worker_index) if kind != "cpu" else torch.device(kind)
        model = torch.nn.ParameterList([torch.zeros_like(factors)]).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        own = factors.to(place)
        for step in range(3):
            together.wait()
            before = counts()[0]
            together.wait()
            optimizer.zero_grad()
            (model[0] * own).sum().backward()
            optimizer.step()
            together.wait()
            bytes_in[kind, step] = counts()[0] - before
        return model[0].grad.cpu().view(torch.int32)

    together, bytes_in = threading.Barrier(3), {}
    expected, got = (
        run_ranks(lambda job, kind=kind: worker(job, kind), num_workers=3, config=SMALL, hosts=TWO_NODES).results
        for kind in ("cpu", KIND)
    )
    assert all(map(torch.equal, got, expected))
    assert bytes_in[KIND, 2] == pytest.approx(2 * factors.nbytes, rel=0.01)


def activity() -> int:
    """A count that grows when the server's device works: its allocations, or the bytes that left the mock device."""
    return torch.cuda.memory_stats(SPARE).get("allocation.all.allocated", 0) if KIND == "cuda" else counts()[1]


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["fp16", "int8", "onebit", "topk:0.1"])
@pytest.mark.parametrize("checksum", [False, True])
def test_a_server_responds_from_its_device(codec: str, checksum: bool) -> None:
    config = config_of(codec, comm=SMALL.comm.replace(checksum=checksum))
    before = activity()
    got = run("cpu", config, responses=lambda: responses_on(SPARE, config))
    assert activity() > before
    torch.testing.assert_close(got, run("cpu", config), rtol=0, atol=0)


def test_a_server_needs_no_device_without_compressed_responses() -> None:
    for config in (RunConfig(), config_of("int8", sync_mode="async"), config_of("int8", optimizer_on="servers")):
        assert responses_on(SPARE, config) is None


@mock_device
def test_auto_sums_large_chunks_whose_residuals_fit() -> None:
    encoder = choose_encoder(torch.device(KIND, 0), where="auto")
    assert encoder.should_sum(residual_bytes=1 << 20, chunk_bytes=1 << 23)
    assert not encoder.should_sum(residual_bytes=1 << 20, chunk_bytes=1 << 19)
    assert not encoder.should_sum(residual_bytes=800_000_000, chunk_bytes=1 << 23), "most of the device's memory"


def test_auto_refuses_a_device_with_other_sums(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(DeviceEncoder, "decode_accumulate", lambda _, total, *__: total.fill(0))
    with caplog.at_level("INFO"):
        assert choose_encoder(torch.device(KIND, 0), where="auto") is None
    assert "payloads differ from the host's" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["int8", "topk:0.1"])
def test_the_host_takes_over_while_the_device_is_full(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every seventh allocation for a response fails, so each place is hit; no bit changes."""
    numbers, empty, is_in_response = itertools.count(1), DeviceEncoder.empty, threading.local()

    def sometimes(self: DeviceEncoder, shape: int, dtype: Any) -> Any:
        if getattr(is_in_response, "now", False) and next(numbers) % 7 == 0:
            raise torch.OutOfMemoryError("full")
        return empty(self, shape, dtype)

    def traced(method: Any, *arguments: Any) -> Any:
        is_in_response.now = True
        try:
            return method(*arguments)
        finally:
            is_in_response.now = False

    monkeypatch.setattr(DeviceEncoder, "empty", sometimes)
    monkeypatch.setattr(aggregator, "_begin_on", partial(traced, aggregator._begin_on))
    decode = ChunkTransfers.decode
    monkeypatch.setattr(ChunkTransfers, "decode", lambda *arguments: traced(decode, *arguments))
    torch.testing.assert_close(run(KIND, config_of(codec)), on_host(config_of(codec)), rtol=0, atol=0)
    assert next(numbers) > 70


@pytest.mark.slow
def test_a_push_that_the_full_device_cannot_encode_is_encoded_by_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """The residual follows, so no bit changes."""
    numbers, encode = itertools.count(), DeviceEncoder.encode

    def sometimes(self: DeviceEncoder, *arguments: Any, **options: Any) -> Any:
        if next(numbers) % 3 == 0:
            raise torch.OutOfMemoryError("full")
        return encode(self, *arguments, **options)

    monkeypatch.setattr("hpcps.engine.device.encoder._check", lambda _: None)
    monkeypatch.setattr(DeviceEncoder, "encode", sometimes)
    config = config_of("int8")
    torch.testing.assert_close(run(KIND, config), on_host(config), rtol=0, atol=0)


@mock_device
@pytest.mark.parametrize(
    "place",
    ["hpcps.engine.device.encoder.find_module", "kernels.StandinModule.get_function"],
    ids=["load", "compile"],
)
def test_a_device_without_kernels(monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    def refuse(*_: object) -> None:
        raise NotBuiltError("no kernels")

    monkeypatch.setattr(place, refuse)
    assert choose_encoder(torch.device(KIND, 0), where="auto") is None
    with pytest.raises(ConfigError, match="no kernels; or set compression.where auto"):
        choose_encoder(torch.device(KIND, 0), where="device")


@pytest.mark.slow
@pytest.mark.usefixtures("nccl")
def test_nothing_is_copied_when_nccl_sums_over_all_workers() -> None:
    assert crossed(RunConfig(), width=100, num_workers=3)[1][:2] == [0, 0]


@pytest.mark.slow
@pytest.mark.usefixtures("late")
def test_a_missing_wait_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests above can fail."""
    monkeypatch.setattr("hpcps.engine.device.devices.is_event_done", lambda *_: True)
    assert not all(map(torch.equal, run(KIND, SMALL)[0], run("cpu", SMALL)[0]))


@pytest.mark.slow
@pytest.mark.usefixtures("late")
@pytest.mark.parametrize(
    "missing", ["", "engine.device.encoder.record_event", "engine.reduce.chunk_transfers.ChunkTransfers.publish_sums"]
)
def test_a_missing_wait_of_the_second_hop_is_detected(monkeypatch: pytest.MonkeyPatch, missing: str) -> None:
    expected = run("cpu", config_of("int8"))
    if missing:
        monkeypatch.setattr(f"hpcps.{missing}", lambda *_: lambda: True)
    assert all(map(torch.equal, run(KIND, config_of("int8"))[0], expected[0])) == (not missing)
