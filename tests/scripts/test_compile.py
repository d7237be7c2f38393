"""``torch.compile`` of the model and of the optimizer step: the result of one process, with few graphs."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

import pytest
import torch
from clocks import Clock, simulate_time
from ddp_ranks import Rank, flat, make_dataset, make_model, with_hpcps
from ranks import run_ranks
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.engine.intercept.compiler import count_graphs
from hpcps.runtime.job import Job

BATCH, NUM_STEPS, COMPILE_S = 48, 80, 300.0
EMULATE = {"speeds": [4, 1, 1], "sample_s": 1.0, "script": ["32:0=1", "32:1=4", "56:1=1", "56:2=4"]}
DATA = make_dataset(BATCH * NUM_STEPS)


class Compiled(torch.nn.Module):
    """A model with a backend that counts its graphs. Workers are threads, so each has its own code and count."""

    def __init__(self, job: Job, clock: Clock) -> None:
        super().__init__()
        self.layers = make_model()
        graphs: list[None] = []
        sizes: list[int] = []
        self.count_graphs = graphs.__len__
        self.add_size = sizes.append
        self.sizes = sizes.copy

        def backend(graph: torch.fx.GraphModule, _: object) -> Callable[..., Any]:
            graphs.append(None)
            clock.sleep(COMPILE_S)
            return graph.forward

        code = (lambda layers, x: layers(x)).__code__.replace(co_name=f"forward_{job.worker_index}")
        self.run = torch.compile(types.FunctionType(code, globals()), backend=backend, dynamic=False)
        job.loop.metrics.watch_compiler(self.count_graphs)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not torch._C._len_torch_dispatch_stack():  # else hpcps is testing the model
            self.add_size(len(x))
        return self.run(self.layers, x)


def one_process(batches: list[torch.Tensor], make_optimizer: Callable[..., torch.optim.Optimizer]) -> torch.Tensor:
    model = make_model()
    optimizer = make_optimizer(model.parameters(), lr=0.01)
    for indices in batches:
        x, y = DATA[indices]
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    return flat(model)


def pooled(results: list[Any]) -> list[torch.Tensor]:
    return [torch.cat(parts) for parts in zip(*(result[0] for result in results), strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["native", "ddp"])
def test_at_most_four_graphs_while_speeds_change_twice(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, data = simulate_time(monkeypatch), TensorDataset(*DATA.tensors, torch.arange(len(DATA)))

    def train(model: Any, optimizer: Any, loader: Any, backward: Any) -> list[torch.Tensor]:
        batches = []
        for x, y, indices in loader:
            optimizer.zero_grad()
            backward(cross_entropy(model(x), y))
            optimizer.step()
            batches.append(indices)
        return batches

    def native(job: Job) -> tuple[list[torch.Tensor], Compiled]:
        model = Compiled(job, clock)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        return train(model, optimizer, ht.DistributedLoader(data, BATCH, job), torch.Tensor.backward), model

    def ddp(rank: Rank) -> tuple[list[torch.Tensor], Compiled]:
        model = Compiled(rank.session.job, clock)
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.01), rank.loader(data, batch=BATCH // 3)
        wrapped = rank.wrap(model)
        model.layers[0]._forward_pre_hooks.clear()  # the count of `Rank.sizes` would break the graph
        return train(wrapped, optimizer, loader, rank.backward), model

    config = resolve([nested_layer("test", {"heterogeneous": True, "emulate": EMULATE})]).config
    outcome = (
        with_hpcps(ddp, 3, emulate=EMULATE).outcome if way == "ddp" else run_ranks(native, num_workers=3, config=config)
    )
    sizes = list(zip(*(model.sizes() for _, model in outcome.results), strict=True))
    assert [sizes[30], sizes[54], sizes[-1]] == [(32, 8, 8), (8, 32, 8), (8, 8, 32)]
    assert sorted(event["ratio"] for event in outcome.of_event("change")) == pytest.approx([0.25, 0.25, 4, 4], rel=0.01)
    expected = one_process(pooled(outcome.results), torch.optim.SGD)
    for _, model in outcome.results:
        assert 3 <= model.count_graphs() <= 4
        torch.testing.assert_close(flat(model), expected, rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("which", ["wrapper", "wrapped"])
def test_a_compiled_optimizer_step(which: str) -> None:
    data, graphs = TensorDataset(*DATA[: 4 * BATCH], torch.arange(4 * BATCH)), []

    def backend(graph: torch.fx.GraphModule, _: object) -> Callable[..., Any]:
        graphs.append(graph)
        return graph.forward

    def worker(job: Job) -> tuple[list[torch.Tensor], torch.Tensor]:
        model, batches = make_model(), []
        adam = torch.optim.Adam(model.parameters(), lr=0.01)
        if which == "wrapped":
            adam.step = torch.compile(adam.step, backend=backend)
        optimizer = ht.DistributedOptimizer(adam, model, job)
        step = torch.compile(lambda: optimizer.step(), backend=backend) if which == "wrapper" else optimizer.step
        for x, y, indices in ht.DistributedLoader(data, BATCH, job):
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            step()
            batches.append(indices)
        return batches, flat(model)

    config = resolve([nested_layer("test", {"heterogeneous": True, "capacity": {"prior": [3, 1]}})]).config
    results = run_ranks(worker, num_workers=2, config=config).results
    assert which == "wrapper" or graphs
    for _, weights in results:
        torch.testing.assert_close(weights, one_process(pooled(results), torch.optim.Adam), rtol=0, atol=1e-6)


@pytest.mark.slow
def test_the_graphs_of_this_process_are_counted() -> None:
    torch.compiler.disable(torch.sin)(torch.ones(1))
    assert count_graphs() is None
    double = torch.compile(lambda x: 2 * x, backend="eager", dynamic=False)
    before = count_graphs()
    assert before is not None
    for size in (2, 3, 2):
        double(torch.ones(size))
    assert count_graphs() == before + 2
