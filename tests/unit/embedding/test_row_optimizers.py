"""A row optimizer that is registered with a numpy step trains like torch, and can be saved, migrated and bounded."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
import torch
from ranks import run_ranks

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, EmulateConfig, RoutingConfig, RunConfig, TablesConfig
from hpcps.embedding.optimizers import ROW_OPTIMIZERS, RowOptimizer, make_table, state_dim, update_rows
from hpcps.errors import ConfigError
from hpcps.protocol.table_spec import TableSpec
from hpcps.runtime.job import Job

NUM_ROWS, DIM, BATCH = 40, 5, 12
IDS = torch.randint(NUM_ROWS, (48, 3), generator=torch.Generator().manual_seed(1))
OPTIONS = {"lr": 0.01, "alpha": 0.9, "eps": 1e-3, "momentum": 0.5}


def rmsprop(weight: np.ndarray, grad: np.ndarray, state: dict[str, np.ndarray], options: Mapping[str, float]) -> None:
    state["square_avg"] *= options["alpha"]
    state["square_avg"] += (1 - options["alpha"]) * grad * grad
    state["momentum_buffer"] *= options["momentum"]
    state["momentum_buffer"] += grad / (np.sqrt(state["square_avg"]) + options["eps"])
    weight -= options["lr"] * state["momentum_buffer"]


@pytest.fixture(autouse=True)
def register(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = RowOptimizer(
        torch_class="RMSprop",
        options=("lr", "alpha", "eps", "momentum"),
        state=("square_avg", "momentum_buffer"),
        is_adaptive=True,
        step=rmsprop,
    )
    monkeypatch.setitem(ROW_OPTIMIZERS, "rmsprop", entry)


def loss_of(rows: torch.Tensor) -> torch.Tensor:
    return (rows.sum(1) - 1).square().mean()


def train(job: Job, num_epochs: int = 2) -> torch.Tensor:
    table = ht.ServerEmbedding(NUM_ROWS, DIM, seed=5)
    optimizer = ht.DistributedOptimizer(torch.optim.RMSprop(table.parameters(), **OPTIONS), table, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(IDS), BATCH, job, shuffle=False)
    for _ in job.epochs(num_epochs):
        for (ids,) in loader:
            optimizer.zero_grad()
            loss_of(table(ids)).backward()
            optimizer.step()
    return table.rows(torch.arange(NUM_ROWS))


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "num_servers"), [(1, 1), (3, 2)])
def test_it_trains_like_torch(num_workers: int, num_servers: int) -> None:
    """With one parameter per row, torch skips the rows without a gradient, as servers do."""
    rows = [torch.nn.Parameter(row.clone()) for row in ht.run(lambda job: train(job, 0))]
    optimizer = torch.optim.RMSprop(rows, **OPTIONS)
    for ids in 2 * IDS.split(BATCH):
        optimizer.zero_grad()
        loss_of(torch.stack([rows[each] for each in ids.flatten()]).view(*ids.shape, DIM)).backward()
        optimizer.step()
    got = run_ranks(train, num_workers=num_workers, num_servers=num_servers).results[0]
    torch.testing.assert_close(got, torch.stack(rows).detach(), rtol=1e-6, atol=1e-6)


@pytest.mark.slow
def test_it_resumes_on_other_servers_with_bounded_memory(tmp_path: Path) -> None:
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(tmp_path), every="3", keep=100))
    expected = run_ranks(train, num_workers=2, num_servers=2, config=config).results[0]
    for path in sorted(tmp_path.iterdir())[1:]:
        shutil.rmtree(path)
    config = config.replace(tables=TablesConfig(memory_bytes=16 << 20, dir=str(tmp_path.parent)))
    resumed = run_ranks(train, num_workers=2, num_servers=3, config=config)
    assert 0 < sum(name == "step" for name, _ in resumed.worker_events[0]) < 8
    assert torch.equal(resumed.results[0], expected)


@pytest.mark.slow
def test_its_state_migrates_with_the_rows() -> None:
    outcomes = [
        run_ranks(
            lambda job: train(job, 20),
            num_workers=2,
            num_servers=2,
            config=RunConfig(emulate=EmulateConfig(script=script), routing=RoutingConfig(interval_steps=7)),
        )
        for script in (("5:s1=3e4",), ())
    ]
    assert outcomes[0].of_event("rows")
    assert torch.equal(outcomes[0].results[0], outcomes[1].results[0])


@pytest.mark.parametrize("option", ["centered", "weight_decay"])
def test_an_option_that_the_entry_does_not_list_is_rejected(option: str) -> None:
    table = ht.ServerEmbedding(NUM_ROWS, DIM)
    with ht.init() as job, pytest.raises(ConfigError, match=f"^cannot train table '' with {option}=1"):
        ht.DistributedOptimizer(torch.optim.RMSprop(table.parameters(), **{option: 1}), table, job)


@pytest.mark.parametrize("slots", ["", "abc"])
def test_a_step_gets_summed_gradients_its_state_slots_and_its_options(
    monkeypatch: pytest.MonkeyPatch, slots: str
) -> None:
    def step(weight: np.ndarray, grad: np.ndarray, state: dict[str, np.ndarray], options: Mapping[str, float]) -> None:
        assert options == {"lr": 2.0, "step": 7}
        weight -= grad
        for number, name in enumerate(slots):
            state[name] += number

    entry = RowOptimizer(torch_class="", options=("lr",), state=tuple(slots), is_adaptive=False, step=step)
    monkeypatch.setitem(ROW_OPTIMIZERS, "test", entry)
    spec = TableSpec(name="", num_rows=9, dim=1, seed=0, scale=0.0, rule="test", initial_state=0.5)
    table = make_table(spec, None)
    for ids in ([[4, 2], [], [4]], [[]]):
        arrays = [np.array(each, np.int64) for each in ids]
        gradients = [np.ones(each.size, np.float32) for each in arrays]
        update_rows(table, spec, ids=arrays, gradients=gradients, options={"lr": 2.0, "x": 0}, batch_frac=0.5, step=7)
    table.read(table.touched(), values := np.empty(2, np.float32), state := np.empty(2 * state_dim(spec), np.float32))
    assert (values.tolist(), state.tolist()) == ([-0.5, -1.0], 2 * [0.5, 1.5, 2.5][: len(slots)])
