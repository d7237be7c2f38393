"""The two-hop exchange of workers with devices: the same bits as on the host, and little crosses."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from test_training import CHANGES, KIND, SMALL, crossed, train

from hpcps.config import CheckpointConfig, CompressionConfig, RunConfig
from hpcps.policy.link_watch import WatchLinks

pytestmark = pytest.mark.usefixtures("made_up")

TWO_NODES = {1: 1, 2: 1, 3: 3}


def config_of(codec: str, **settings: Any) -> RunConfig:
    compression = CompressionConfig(rules=(f"*={codec}",), where="device")
    return RunConfig(**{"comm": SMALL.comm, "compression": compression, **settings})


def run(device: str, config: RunConfig, **options: Any) -> list[Any]:
    return run_ranks(lambda job: train(job, device, CHANGES["clips"]), num_workers=3, config=config, **options).results


@pytest.mark.parametrize("codec", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize("sums", ["made_up", "nccl"])
def test_each_host_sums_by_itself_first(
    codec: str,
    sums: str,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """With new plans on the way, which move the residuals off the devices and back."""
    request.getfixturevalue(sums)
    monkeypatch.setattr(WatchLinks, "decide", lambda *_, **__: True)
    monkeypatch.setattr("hpcps.torch.near_sums.NearSums._describe", on_two_hosts)
    with caplog.at_level("INFO"):
        got = run(KIND, config_of(codec), hosts=TWO_NODES)
    assert caplog.text.count("2 GPUs of this host sum gradients by NCCL") == 2 * (sums == "nccl")
    torch.testing.assert_close(got, run("cpu", config_of(codec), hosts=TWO_NODES), rtol=0, atol=0)


def on_two_hosts(self: Any) -> list[float]:
    """Host, kind of GPU and GPU; zeros for a worker without NCCL."""
    rank = self._client.rank
    return [TWO_NODES[rank], 1, rank] if self._module is not None and "cupy.cuda.nccl" in sys.modules else [0, 0, 0]


def test_workers_with_and_without_a_device_train_together() -> None:
    def worker(job: Any) -> list[Any]:
        return train(job, KIND if job.worker_index else "cpu", CHANGES["clips"])

    got = run_ranks(worker, num_workers=3, config=config_of("int8"), hosts=TWO_NODES).results
    torch.testing.assert_close(got, run("cpu", config_of("int8"), hosts=TWO_NODES), rtol=0, atol=0)


def test_residuals_on_devices_are_in_a_checkpoint(tmp_path: Path) -> None:
    config = config_of("topk:0.1", checkpoint=CheckpointConfig(dir=str(tmp_path), every="5", keep=9))
    whole = run(KIND, config)
    for path in sorted(tmp_path.glob("step-*"))[1:]:
        path.rename(path.with_name(f"later-{path.name}"))
    torch.testing.assert_close(run(KIND, config), whole, rtol=0, atol=0)


@pytest.mark.parametrize(("codec", "frac"), [("none", 1.0), ("int8", 0.252)])
def test_only_payloads_leave_a_device_and_no_parameters_come(codec: str, frac: float) -> None:
    num_elems, (bytes_in, bytes_out, num_waits) = crossed(
        config_of(codec, comm=RunConfig().comm), width=100, num_workers=2, num_steps=5
    )
    assert bytes_in == pytest.approx(2 * 4 * num_elems, rel=0.01)
    assert bytes_out == pytest.approx(2 * 4 * num_elems * frac, rel=0.01)
    assert num_waits <= 2


@pytest.mark.usefixtures("nccl")
def test_nothing_crosses_where_nccl_sums_over_all_workers() -> None:
    assert crossed(RunConfig(), width=100, num_workers=3, num_steps=5)[1][:2] == [0, 0]


@pytest.mark.usefixtures("late")
def test_a_wait_that_is_missing_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests above can fail."""
    monkeypatch.setattr("hpcps.torch.device_stage.DeviceStage._has_happened", lambda *_: True)
    assert not all(map(torch.equal, run(KIND, SMALL)[0], run("cpu", SMALL)[0]))
