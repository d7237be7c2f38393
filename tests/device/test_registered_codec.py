"""A codec written in numpy runs on the host for workers, servers and aggregators that have a GPU."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from numpy_codec import registered
from ranks import run_ranks
from test_training import CHANGES, KIND, ROUNDING, SMALL, both, train

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.core.config import CompressionConfig, RunConfig
from hpcps.engine.device.encoder import DeviceEncoder
from hpcps.engine.server.on_device import rules_on


def config_of(place: str) -> RunConfig:
    compression = CompressionConfig(rules=("2.*=int8", "*=nibbles"), where="device")
    return RunConfig(comm=SMALL.comm, compression=compression, optimizer_on=place)


@pytest.mark.slow
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_workers_on_devices(place: str) -> None:
    with registered():
        expected, got = both(config_of(place), CHANGES["nothing"])
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
def test_a_server_on_a_device() -> None:
    with registered():
        expected, got = (
            run_ranks(
                lambda job: train(job, "cpu", CHANGES["nothing"]),
                num_workers=2,
                config=config_of("servers"),
                make_rule=rules_on(device, where="device"),
            ).results
            for device in ("cpu", f"{KIND}:0")
        )
    torch.testing.assert_close(got, expected, rtol=ROUNDING or 1e-5, atol=ROUNDING or 1e-5)


def test_an_aggregator_on_a_device_sums_mixed_parts() -> None:
    x, out = np.linspace(-1, 1, 999, dtype=np.float32), np.empty(999, np.uint8)
    decoder, expected = DeviceEncoder(torch.device(KIND, 0)), np.empty_like(x)
    total = decoder.empty(x.size, np.float32)
    with registered() as codec:
        parts, codecs = [out[: dispatch.encode(codec, x, out)[0]], x.view(np.uint8)], [codec, Codec.NONE]
        decoder.decode_accumulate(total, parts, codecs, [1.0, 1.0], assign=True)
        dispatch.decode_accumulate(expected, parts, codecs, [1.0, 1.0], assign=True)
    assert np.array_equal(total.get(), expected)
