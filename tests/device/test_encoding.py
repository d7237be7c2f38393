"""Gradients that are encoded on the device equal those that the host encodes, and only payloads are copied."""

from __future__ import annotations

import contextlib
import itertools
import pickle
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
import torch
from kernels import on_host
from test_training import CHANGES, KIND, ROUNDING, both, crossed

from hpcps.comm.channel import Channel, RequestHandle
from hpcps.compression.encoder import plain
from hpcps.core.codecs import CodecSpec
from hpcps.core.config import CommConfig, CompressionConfig, RunConfig
from hpcps.engine.device import encoder as encoding
from hpcps.engine.device.arrays import TensorArray
from hpcps.engine.device.devices import accelerator
from hpcps.engine.device.encoder import DeviceEncoder
from hpcps.errors import ConfigError, NotBuiltError

pytestmark = pytest.mark.usefixtures("on_servers")

FP16 = CodecSpec.parse("fp16")
mock_device = pytest.mark.usefixtures("mock_device")


def config(*rules: str, **options: Any) -> RunConfig:
    compression = CompressionConfig(rules=rules, where="device")
    return RunConfig(comm=CommConfig(shard_bytes=1024), compression=compression, **options)


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "turn"), [("fp16", 0), ("bf16", 1), ("int8", 0), ("onebit", 1), ("topk:0.1", 0)])
@pytest.mark.parametrize(("num_workers", "mode", "overlap"), [(1, "async", 0), (2, "sync", 1), (2, "hybrid", 0)])
def test_every_codec_in_every_mode(rule: str, turn: int, num_workers: int, mode: str, overlap: int) -> None:
    """Half of them with overlap, so that it meets every codec and every mode."""
    options = {"sync_mode": mode, "sync_group_size": num_workers if mode == "hybrid" else 0}
    settings = config(f"*={rule}", overlap=(turn + overlap) % 2, **options)
    expected, got = both(settings, CHANGES["clips"], num_workers=num_workers)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
def test_shards_of_one_model_with_different_codecs() -> None:
    expected, got = both(config("0.*=int8", "2.weight=fp16", "*=none"), CHANGES["nothing"])
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
def test_auto_and_a_fixed_codec_side_by_side(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcps.comm.channel.Channel.slowest_link_bytes_per_s", 1e3)
    expected, got = both(config("0.*=auto", "*=topk:0.2"), CHANGES["nothing"], num_workers=1)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@mock_device
@pytest.mark.parametrize(("rule", "elem_bytes"), [("fp16", 2), ("int8", 1 + 1 / 256)])
def test_host_device_transfers_per_step(rule: str, elem_bytes: float) -> None:
    """Payloads out and values in; two waits, whatever the number of tensors and shards."""
    settings = RunConfig(
        comm=CommConfig(shard_bytes=40_000), compression=CompressionConfig(rules=(f"*={rule}",), where="device")
    )
    num_elems, (bytes_in, bytes_out, num_waits) = crossed(settings, width=100)
    assert bytes_in == pytest.approx(4 * num_elems, rel=0.01)
    assert bytes_out == pytest.approx(elem_bytes * num_elems, rel=0.01)
    assert num_waits <= 2


@pytest.fixture
def from_device(mock_device: None, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Sizes of payloads that the channel read on the device: at once, so that one which is late has old bytes."""
    push, sizes = Channel.push, []

    def push_from_device(self: Channel, server: int, head: bytes, payload: Any, **options: Any) -> RequestHandle:
        if isinstance(payload, TensorArray):
            sizes.append(payload.size)
            payload = on_host(payload)
        return push(self, server, head, payload, **options)

    monkeypatch.setattr(Channel, "push", push_from_device)
    monkeypatch.setattr(Channel, "gpu_direct_servers", lambda self, enter: frozenset({0}))
    monkeypatch.setattr("hpcps.worker.encoders._DIRECT_BYTES", 100)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["fp16", "int8", "topk:0.3"])
def test_payloads_are_sent_from_the_device(from_device: list[int], rule: str) -> None:
    expected, got = both(config(f"*={rule}"), CHANGES["nothing"])
    torch.testing.assert_close(got, expected, rtol=0.0, atol=0.0)
    assert from_device


@pytest.mark.slow
@pytest.mark.usefixtures("from_device")
@pytest.mark.parametrize(("comm", "crosses"), [({}, False), ({"gpu_aware": False}, True), ({"checksum": True}, True)])
def test_only_headers_are_copied_when_payloads_are_sent_from_the_device(comm: dict[str, Any], crosses: bool) -> None:
    settings = RunConfig(
        comm=CommConfig(shard_bytes=40_000, **comm), compression=CompressionConfig(rules=("*=fp16",), where="device")
    )
    num_elems, (_, bytes_out, num_waits) = crossed(settings, width=100)
    assert bytes_out == pytest.approx(2 * num_elems, rel=0.01) if crosses else bytes_out < 200
    assert num_waits <= 2


@pytest.mark.usefixtures("late")
@pytest.mark.parametrize(("waits", "stays"), list(itertools.product([False, True], repeat=2)))
def test_a_missing_wait_is_detected(waits: bool, stays: bool) -> None:
    """The tests above can fail."""
    place = torch.device("standin", 1)
    encoder = DeviceEncoder(place)
    gradients = [torch.randn(50_000) for _ in range(2)]
    on_device = [TensorArray(each.to(place)) for each in gradients]
    reads = [encoder.encode(FP16, each, None, stays=stays) for each in on_device]
    if waits:
        encoder.wait()
    payloads = [on_host(read().payload) if stays else read().payload for read in reads]
    is_right = all(
        np.array_equal(payload.view(np.float16), each.numpy().astype(np.float16))
        for payload, each in zip(payloads, gradients, strict=True)
    )
    assert is_right == waits
    torch.accelerator.synchronize(place)


@mock_device
def test_another_thread_or_process_enters_the_device() -> None:
    given, place = np.arange(256).astype(np.uint8), torch.device("standin", 1)
    enter = pickle.loads(pickle.dumps(DeviceEncoder(place).enter))
    with ThreadPoolExecutor(1) as thread:
        copied = thread.submit(enter, given).result()
        assert thread.submit(torch.accelerator.current_device_index).result() == 1
    assert copied.tensor.device == place
    assert np.array_equal(copied, given)


@mock_device
@pytest.mark.parametrize("stays", [False, True])
def test_a_payload_outlives_the_next_one(stays: bool) -> None:
    """The last push may still read it."""
    place = torch.device("standin", 1)
    encoder, payloads = DeviceEncoder(place), []
    for value in (1.0, 2.0, 3.0):
        read = encoder.encode(FP16, TensorArray(torch.full((50_000,), value).to(place)), None, stays=stays)
        encoder.wait()
        payloads.append(read().payload)
    found = [on_host(each) if stays else each for each in payloads]
    assert [np.unique(each.view(np.float16)).tolist() for each in found] == [[1.0], [2.0], [3.0]]


@mock_device
def test_use_of_the_wrong_device_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accelerator(), "device", lambda _: contextlib.nullcontext())
    with pytest.raises(ConfigError, match="current is device 0, not 1"):
        encoding.choose_encoder(torch.device("standin", 1), where="device")


def test_the_host_encodes_where_there_are_no_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    def find(*_: object) -> None:
        raise NotBuiltError("no kernels here")

    monkeypatch.setattr(encoding, "find_module", find)
    device = torch.device(KIND, 0)
    assert encoding.choose_encoder(device, where="auto") is None
    assert encoding.choose_encoder(torch.device("cpu"), where="device") is None
    with pytest.raises(ConfigError, match=r"^cannot encode gradients on \w+:0: no kernels here; or set compression"):
        encoding.choose_encoder(device, where="device")


def test_the_host_encodes_where_kernels_are_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DeviceEncoder, "encode", lambda *_, **__: lambda: plain(np.zeros(3)))
    with pytest.raises(ConfigError, match="payloads differ from the host's"):
        encoding.choose_encoder(torch.device(KIND, 0), where="device")
