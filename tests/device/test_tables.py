"""Embedding tables for a model on a device: the same results as on the CPU, without waits for row copies."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import standin
import torch
from ranks import run_ranks
from test_training import KIND, ROUNDING, counts
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.embedding.modules import _take_gradient
from hpcps.engine.device.devices import accelerator
from hpcps.runtime.job import Job

NUM_ROWS, DIM = 50, 4
IDS = torch.randint(NUM_ROWS, (60, 5), generator=torch.Generator().manual_seed(1))


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.rows = ht.ServerEmbedding(NUM_ROWS, DIM, padding_idx=3, seed=1)
        self.bags = ht.ServerEmbeddingBag(NUM_ROWS, 1, mode="sum", seed=2)
        self.dense = nn.Linear(DIM, 1)
        nn.init.constant_(self.dense.weight, 0.5)
        nn.init.zeros_(self.dense.bias)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return self.dense(self.rows(ids).sum(1)) + self.bags(
            ids, per_sample_weights=self.dense.weight.new_ones(ids.shape)
        )


def train(job: Job, device: str, *, ids_on: str, habit: str = "") -> list[torch.Tensor]:
    number = job.worker_index % accelerator().device_count()  # autograd has one thread for each device
    places = [torch.device("cpu") if each == "cpu" else torch.device(each, number) for each in (device, ids_on)]
    place, ids_place = places
    model = Net().to(place)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
    for batch in IDS.split(12):
        own = batch[job.worker_index :: job.num_workers]
        for part in own.chunk(2 if habit == "accumulates" else 1):
            job.backward(model(part.to(ids_place)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
    every = torch.arange(NUM_ROWS)
    return [model.rows.rows(every), model.bags.rows(every), *(each.detach().cpu() for each in model.dense.parameters())]


@pytest.mark.slow
@pytest.mark.parametrize("ids_on", ["cpu", KIND])
@pytest.mark.parametrize("habit", ["", "accumulates"])
@pytest.mark.parametrize("num_workers", [1, 2])
def test_a_model_on_a_device_has_tables(num_workers: int, habit: str, ids_on: str) -> None:
    def run(device: str, ids_on: str) -> Any:
        return run_ranks(lambda job: train(job, device, ids_on=ids_on, habit=habit), num_workers=num_workers).results

    torch.testing.assert_close(run(KIND, ids_on), run("cpu", "cpu"), rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize(("optimizer_on", "num_dense"), [("servers", DIM + 1), ("workers", 0)])
def test_only_the_push_of_row_gradients_waits_for_the_device(optimizer_on: str, num_dense: int) -> None:
    """One wait for each table in a step, beside the two of all else; and each row crosses once."""

    def worker(job: Job) -> list[int]:
        model = Net().to(KIND)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        for _ in range(4):
            before = counts()
            model(IDS[:12]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            found = [now - then for now, then in zip(counts(), before, strict=True)]
        return found

    ((bytes_in, bytes_out, num_waits),) = run_ranks(
        worker, num_workers=1, config=RunConfig(optimizer_on=optimizer_on)
    ).results
    num_rows = len(IDS[:12].unique())
    places = IDS[:12].nbytes
    assert bytes_out == pytest.approx(4 * (num_rows * (DIM + 1) + num_dense), abs=8)
    assert bytes_in == pytest.approx(4 * (num_rows * (DIM + 1) + num_dense) + 2 * places, abs=500)
    assert num_waits <= 4


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
def test_discarded_gradients_keep_no_memory() -> None:
    def worker(job: Job) -> int:
        model = Net().to(KIND)
        ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        for _ in range(20):
            model(IDS[:12]).square().mean().backward()
            model.zero_grad()
        return len(job.loop.stepper.hooks[0].gradients._rows)

    assert run_ranks(worker, num_workers=1).results[0] <= 2


@pytest.mark.usefixtures("late")
def test_reading_a_gradient_waits_for_it() -> None:
    place = torch.device(KIND, 1)
    for number in range(3):
        rows, fetches = torch.zeros(500, device=place, requires_grad=True), []
        rows.grad = torch.full((500,), float(number), device=place)
        _take_gradient(fetches.append, rows)
        assert fetches[0]().tolist() == [number] * 500


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_pinned_memory_is_never_copied_on_write_after_a_fork(monkeypatch: pytest.MonkeyPatch, place: str) -> None:
    register, kinds = standin.Runtime.cudaHostRegister, []

    def note(runtime: standin.Runtime, start: int, num_bytes: int, flags: int) -> int:
        mappings = re.findall(r"(?m)^(\w+)-(\w+) ...(.)", Path("/proc/self/maps").read_text())
        kinds.extend(kind for begin, end, kind in mappings if int(begin, 16) <= start < int(end, 16))
        return register(runtime, start, num_bytes, flags)

    monkeypatch.setattr(standin.Runtime, "cudaHostRegister", note)
    config = RunConfig(optimizer_on=place)
    run_ranks(lambda job: train(job, KIND, ids_on="cpu"), num_workers=2, config=config, hosts={0: 0, 1: 1, 2: 2})
    assert set(kinds) == {"s"}
