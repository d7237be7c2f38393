"""A server with a GPU of its own gives the same results as on the CPU, for every kind of push."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from test_training import CHANGES, KIND, ROUNDING, SMALL, train

from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, RunConfig
from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.engine.device import encoder as encoding
from hpcps.engine.server import on_device as server_device
from hpcps.engine.server.on_device import DeviceRule, rules_on
from hpcps.engine.server.rules import TorchRule, describe_optimizer
from hpcps.errors import ConfigError, NotBuiltError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("on_servers")

DEVICE = f"{KIND}:0" if KIND == "cuda" else f"{KIND}:1"
TENSORS = (TensorSpec(name="w", numel=1000, dtype="float32", param_group=0),)
SGD = describe_optimizer(torch.optim.SGD([torch.nn.Parameter(torch.zeros(1000))], lr=0.1))
CLOSE = ROUNDING or 1e-5
"""Torch has another loop for tensors of a device."""


def shard(dtype: str) -> Shard:
    pieces = (Piece(tensor=0, start=0, stop=1000, offset=0),)
    return Shard(key=0, server=0, dtype=dtype, begin=0, numel=1000, pieces=pieces)


def both(config: RunConfig, *, num_workers: int = 2, num_servers: int = 1, **options: Any) -> tuple[Any, Any]:
    """The parameters after training, with servers on the CPU, and on a device."""

    def on(device: str) -> Any:
        return run_ranks(
            lambda job: train(job, "cpu", CHANGES["nothing"], **options),
            num_workers=num_workers,
            num_servers=num_servers,
            config=config,
            make_rule=rules_on(device, where="device"),
        ).results

    return on("cpu"), on(DEVICE)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize("mode", ["sync", "hybrid"])
def test_every_kind_of_push_gives_the_cpu_result(rule: str, mode: str) -> None:
    config = RunConfig(comm=CommConfig(shard_bytes=1024), compression=CompressionConfig(rules=(f"*={rule}",)))
    expected, got = both(config)
    torch.testing.assert_close(got, expected, rtol=CLOSE, atol=CLOSE)


@pytest.mark.slow
def test_shards_migrate_and_a_job_resumes(tmp_path: Path) -> None:
    """Values, moments and sums go to another server, and into checkpoints, as the CPU has them."""

    def worker(job: Job) -> Any:
        def move(*_: object) -> None:
            if job.is_first and job.num_steps % 3 == 0:
                job.use_servers([job.num_steps % 2])

        return train(job, "cpu", move)

    def run(device: str, folder: Path) -> Any:
        checkpoint = CheckpointConfig(dir=str(folder), every="4", keep=100)
        found = []
        for _ in range(2):
            config = RunConfig(comm=SMALL.comm, checkpoint=checkpoint)
            make_rule = rules_on(device, where="device")
            found.append(run_ranks(worker, num_workers=2, num_servers=2, config=config, make_rule=make_rule).results)
            for path in sorted(folder.iterdir())[1:]:
                shutil.rmtree(path)
        return found

    torch.testing.assert_close(run(DEVICE, tmp_path / "there"), run("cpu", tmp_path / "here"), rtol=CLOSE, atol=CLOSE)


@pytest.mark.usefixtures("mock_device")
def test_shards_that_do_not_fit_stay_on_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_device, "_COPIES", 1 << 17)
    make = rules_on(DEVICE, where="device")
    rules = [make(shard(dtype), SGD, TENSORS) for dtype in ("float32", "float64", "float32")]
    assert [*map(type, rules)] == [DeviceRule, TorchRule, TorchRule]  # one is too precise for the kernels, one too many
    del rules
    assert type(make(shard("float32"), SGD, TENSORS)) is DeviceRule


def test_without_kernels_the_server_uses_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    def find(*_: object) -> None:
        raise NotBuiltError("no kernels here")

    monkeypatch.setattr(encoding, "find_module", find)
    assert type(rules_on(DEVICE, where="auto")(shard("float32"), SGD, TENSORS)) is TorchRule
    with pytest.raises(ConfigError, match=r"^cannot serve on \w+:\d: no kernels here; or set compression.where auto"):
        rules_on(DEVICE, where="device")(shard("float32"), SGD, TENSORS)
