"""Parameters on a device lie where torch's GPU kernels expect them, and the host has memory for their copy."""

from __future__ import annotations

import copy
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from test_training import KIND, MODEL, POINTS, ROUNDING, SMALL
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.errors import PlanError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("shared_device")
only_cuda = pytest.mark.skipif(KIND != "cuda", reason="needs cuDNN or Triton")
ON_SERVERS = RunConfig(comm=SMALL.comm, optimizer_on="servers")


def trained(job: Job | None, model: nn.Module, points: torch.Tensor, forward: Any = None) -> list[torch.Tensor]:
    """The parameters after three steps, in which all workers have the same batch; without a job, by plain torch."""
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
    for _ in range(3):
        optimizer.zero_grad()
        (forward or model)(points).square().mean().backward()
        optimizer.step()
    return [param.detach().cpu() for param in model.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("num_workers", [0, 2], ids=["one process", "two workers"])
def test_every_parameter_is_aligned(num_workers: int, dtype: torch.dtype) -> None:
    first = nn.Sequential(nn.Linear(16, 7), nn.Tanh(), nn.Linear(7, 3), nn.Linear(3, 1)).to(dtype)

    def worker(job: Job) -> list[torch.Tensor]:
        model = copy.deepcopy(first).to(KIND)
        found = trained(job, model, POINTS.to(KIND, dtype))
        assert [param.data_ptr() % 16 for param in model.parameters()] == [0] * 6
        return found

    if num_workers:
        got = run_ranks(worker, num_workers=num_workers, config=ON_SERVERS).results[0]
    else:
        with ht.init(optimizer_on="servers") as job:
            got = worker(job)
    torch.testing.assert_close(got, trained(None, first, POINTS.to(dtype)), rtol=0, atol=ROUNDING or 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("saves_on", "resumes_on"), [("cpu", KIND), (KIND, "cpu")])
def test_a_checkpoint_resumes_on_another_device(tmp_path: Path, saves_on: str, resumes_on: str) -> None:
    def run(device: str, num_epochs: int, name: str) -> list[torch.Tensor]:
        def worker(job: Job) -> list[torch.Tensor]:
            model = copy.deepcopy(MODEL).to(device)
            optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters(), lr=0.01), model, job)
            loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 35, job)
            for _ in job.epochs(num_epochs):
                for (x,) in loader:
                    optimizer.zero_grad()
                    model(x.to(device)).square().mean().backward()
                    optimizer.step()
                    steps.append(name)
            return [param.detach().cpu() for param in model.parameters()]

        config = RunConfig(
            comm=SMALL.comm, optimizer_on="servers", checkpoint=CheckpointConfig(dir=str(tmp_path / name))
        )
        return run_ranks(worker, num_workers=1, config=config).results[0]

    steps: list[str] = []
    run(saves_on, 1, "parts")
    torch.testing.assert_close(run(resumes_on, 2, "parts"), run("cpu", 2, "whole"), rtol=ROUNDING, atol=ROUNDING)
    assert steps.count("parts") == steps.count("whole")


@only_cuda
@pytest.mark.usefixtures("both_places")
def test_a_compiled_model_trains() -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        model = copy.deepcopy(MODEL).to(KIND)
        return trained(job, model, POINTS.to(KIND), torch.compile(model))

    got = run_ranks(worker, num_workers=1, config=SMALL).results[0]
    torch.testing.assert_close(got, trained(None, copy.deepcopy(MODEL), POINTS), rtol=ROUNDING, atol=ROUNDING)


class PackedRNN(nn.RNN):
    """Packs its weights into one storage as cuDNN does, on any device."""

    def flatten_parameters(self) -> None:
        weights = list(self.parameters())
        packed = torch.cat([each.detach().flatten() for each in weights]).split([each.numel() for each in weights])
        for weight, part in zip(weights, packed, strict=True):
            weight.data = part.view_as(weight)

    def forward(self, x: torch.Tensor) -> tuple[torch.Tensor, None]:
        return (x @ self.weight_ih_l0.T + self.bias_ih_l0).tanh() @ self.weight_hh_l0 + self.bias_hh_l0, None


@pytest.mark.parametrize("kind", [PackedRNN, pytest.param(nn.LSTM, marks=only_cuda)])
def test_recurrent_weights_stay_in_one_storage(kind: type[nn.RNNBase]) -> None:
    first = kind(16, 5)

    def worker(job: Job) -> list[torch.Tensor]:
        model = copy.deepcopy(first).to(KIND)
        found = trained(job, model, POINTS.to(KIND), lambda x: model(x)[0])
        assert len({param.untyped_storage().data_ptr() for param in model.parameters()}) == 1
        return found

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "RNN module weights are not part of single contiguous chunk")
        got = run_ranks(worker, num_workers=2, config=ON_SERVERS).results[0]
    torch.testing.assert_close(got, trained(None, first, POINTS, lambda x: first(x)[0]), rtol=0, atol=ROUNDING or 1e-6)


@pytest.mark.parametrize(
    ("device", "place", "fits"), [(KIND, "servers", False), (KIND, "workers", True), ("cpu", "servers", True)]
)
def test_the_host_needs_memory_for_the_values_of_a_device(device: str, place: str, fits: bool) -> None:
    def worker(job: Job) -> None:
        job.loop.client.free_memory = lambda: 31_999
        model = nn.ParameterList([torch.ones(1000) for _ in range(4)]).to(device)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        made.append(model)

    made: list[nn.Module] = []
    if fits:
        run_ranks(worker, num_workers=1, config=RunConfig(optimizer_on=place))
    else:
        with pytest.raises(PlanError, match="gradients and parameters need 31.2 KiB"):
            run_ranks(worker, num_workers=1, config=RunConfig(optimizer_on=place))
    assert len(made) == fits
