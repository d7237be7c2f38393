"""A codec of one registry entry and two numpy functions works in the settings, on the wire and in whole jobs."""

from __future__ import annotations

import dataclasses
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy_codec import ENTRY, registered
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.compression import dispatch
from hpcps.compression.rules import codec_of_responses, codec_of_rows
from hpcps.core.codecs import CODECS, Codec, CodecSpec, codec_names, register
from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, RunConfig, StalenessConfig
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job

NUMEL, BATCH, NUM_STEPS, RATE = 1001, 8, 24, 0.1
DATA = torch.randn(NUM_STEPS * BATCH, NUMEL, generator=torch.Generator().manual_seed(0))
X = DATA[0].numpy()


@pytest.fixture
def codec() -> Iterator[Codec]:
    with registered() as number:
        yield number


def encoded(codec: Codec, x: np.ndarray, residual: np.ndarray | None = None) -> tuple[np.ndarray, int]:
    out = np.empty(CodecSpec(codec=codec).wire_bytes(x.size), np.uint8)
    num_bytes, num_not_finite = dispatch.encode(codec, x, out, residual=residual)
    return out[:num_bytes], num_not_finite


def test_every_kernel_has_an_entry_of_its_name() -> None:
    assert [CODECS[each].name for each in Codec] == [each.name.lower() for each in Codec]


def test_reading_the_registry_loads_neither_numpy_nor_torch() -> None:
    code = "import sys, hpcps.core.config; sys.exit(bool({'numpy', 'torch'} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_settings_know_a_registered_codec(codec: Codec) -> None:
    assert CompressionConfig(rules=("*=Nibbles",)).parsed_rules() == (("*", "nibbles"),)
    assert CodecSpec.parse("nibbles").codec == pickle.loads(pickle.dumps(codec)) == ENTRY.number
    assert codec_of_responses(codec) is codec_of_rows("nibbles", CompressionConfig(), link_bytes_per_s=0) is Codec.INT8
    with pytest.raises(ConfigError, match="need one of .*nibbles"):
        CompressionConfig(rules=("*=nibles",))


def test_a_sparse_codec_takes_a_fraction() -> None:
    with registered(default_keep_frac=0.25):
        assert str(CodecSpec.parse("nibbles")) == "nibbles:0.25"
        assert CodecSpec.parse("nibbles:0.5").keep(10) == 5


@pytest.mark.parametrize(
    ("change", "need"),
    [
        ({"name": "int8"}, "an unused lowercase name"),
        ({"name": "auto"}, "an unused lowercase name"),
        ({"name": "a:b"}, "an unused lowercase name"),
        ({"number": 4}, "an unused number"),
        ({"number": 256}, "an unused number"),
        ({"module": ""}, "a module"),
        ({"response_codec": Codec.TOPK}, "a registered, dense response_codec"),
        ({"row_codec": Codec.ONEBIT}, "none, fp16, bf16 or int8"),
    ],
)
def test_an_invalid_entry_is_refused(change: dict[str, Any], need: str) -> None:
    before = dict(CODECS)
    with pytest.raises(ConfigError, match=f"^cannot register codec .*: need {need}"):
        register(dataclasses.replace(ENTRY, **change))
    assert before == CODECS


def test_the_residual_holds_the_error_and_payloads_mix_with_builtin_ones(codec: Codec) -> None:
    residual, decoded = np.ones_like(X), np.empty_like(X)
    payload, _ = encoded(codec, X, residual)
    dispatch.decode(codec, payload, decoded)
    assert np.array_equal(residual, X + 1 - decoded)
    total = np.ones_like(X)
    dispatch.decode_accumulate(total, [X.view(np.uint8), payload], [Codec.NONE, codec], [1.0, 0.5])
    assert np.array_equal(total, 1 + X + 0.5 * decoded)


def test_an_overflow_stays_visible_and_out_of_the_residual(codec: Codec) -> None:
    x, residual, decoded = X.copy(), np.ones_like(X), np.empty_like(X)
    x[3] = np.inf
    payload, num_not_finite = encoded(codec, x, residual)
    dispatch.decode(codec, payload, decoded)
    assert num_not_finite == 1
    assert np.isnan(decoded).all()
    assert (residual == 1).all()


@pytest.mark.parametrize("part", [slice(0), slice(1, None), slice(-1)])
def test_a_truncated_payload_is_refused_before_any_effect(codec: Codec, part: slice) -> None:
    payload, total = encoded(codec, X)[0], np.zeros_like(X)
    with pytest.raises(ValueError, match="^cannot decode"):
        dispatch.decode_accumulate(total, [payload, payload[part]], [codec] * 2, [1.0] * 2)
    assert not total.any()


def test_a_payload_above_the_declared_size_is_refused() -> None:
    with registered(wire_bytes=lambda *_: 10) as codec, pytest.raises(ValueError, match="need at most 10 of uint8"):
        encoded(codec, X)


# --- whole jobs ---------------------------------------------------------------------------------------------


def train(job: Job) -> tuple[torch.Tensor, int]:
    """Return the final parameters and the number of steps. The gradient does not depend on the parameters."""
    model = torch.nn.ParameterList([torch.zeros(NUMEL)])
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, job)
    loader, num_steps = ht.DistributedLoader(DATA, BATCH, job), 0
    for _ in job.epochs(1):
        for batch in loader:
            optimizer.zero_grad()
            (batch @ model[0]).mean().backward()
            optimizer.step()
            num_steps += 1
    return model[0].detach(), num_steps


def config_of(*, responses: str = "off", feedback: bool = True, **settings: Any) -> RunConfig:
    return RunConfig(
        compression=CompressionConfig(rules=("*=nibbles",), responses=responses, error_feedback=feedback),
        comm=CommConfig(shard_bytes=2048, checksum=True),
        staleness=StalenessConfig(decay="none"),
        **settings,
    )


@pytest.mark.slow
@pytest.mark.usefixtures("codec")
@pytest.mark.parametrize(
    ("mode", "place"), [("sync", "workers"), ("sync", "servers"), ("hybrid", "servers"), ("async", "servers")]
)
def test_a_job_trains_with_error_feedback(mode: str, place: str) -> None:
    exact, errors = -RATE * DATA.sum(0) / BATCH, []
    for feedback in (True, False):
        config = config_of(feedback=feedback, sync_mode=mode, sync_group_size=2, optimizer_on=place)
        outcome = run_ranks(train, num_workers=4, num_servers=2, config=config)
        errors.append((outcome.results[0][0] - exact).norm() / exact.norm())
        sent, raw = (sum(step[name] for step in outcome.of_event("step")) for name in ("push_bytes", "raw_bytes"))
        assert sent < 0.3 * raw
    assert 0 < errors[0] < 0.5 * errors[1] < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("response", ["int8", "nibbles"])
def test_responses_are_compressed(response: str) -> None:
    with registered(response_codec=codec_names().get(response, ENTRY.number)):
        full, compressed = (
            run_ranks(train, num_workers=2, config=config_of(responses=responses, optimizer_on="servers"))
            for responses in ("off", "on")
        )
    assert torch.equal(compressed.results[0][0], full.results[0][0])
    pulled = [sum(step["pull_bytes"] for step in outcome.of_event("step")) for outcome in (compressed, full)]
    assert pulled[0] / pulled[1] < {"int8": 0.33, "nibbles": 0.21}[response]


@pytest.mark.slow
@pytest.mark.usefixtures("codec")
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_a_resumed_job_gives_the_same_bits(place: str, tmp_path: Path) -> None:
    config = config_of(optimizer_on=place, checkpoint=CheckpointConfig(dir=str(tmp_path), every="10", keep=9))
    whole, _ = run_ranks(train, num_workers=2, config=config).results[0]
    for path in sorted(tmp_path.glob("step-*"))[1:]:
        path.rename(path.with_name(f"later-{path.name}"))
    resumed, num_steps = run_ranks(train, num_workers=2, config=config).results[0]
    assert 0 < num_steps < NUM_STEPS
    assert torch.equal(resumed, whole)
