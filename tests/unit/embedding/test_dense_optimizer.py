"""One optimizer has a table, which the servers update, and dense parameters, which either side may update."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.errors import ConfigError

RNG = torch.Generator().manual_seed(0)
ROWS = torch.randn(2, 30, 4, generator=RNG)
BATCHES = torch.randint(30, (5, 8), generator=RNG)


def make_model(kind):
    pairs = zip((kind, nn.Embedding), ROWS, strict=True)
    return nn.ModuleList(each.from_pretrained(rows.clone(), freeze=False, sparse=True) for each, rows in pairs)


def train(model, optimizer, batches):
    for ids in batches:

        def closure(ids=ids):
            optimizer.zero_grad()
            (model[0](ids) * model[1](ids) - 1).square().mean().backward()

        optimizer.step(closure)
        optimizer.load_state_dict(optimizer.state_dict())
        optimizer.param_groups[0]["lr"] *= 0.7
    return model.state_dict()


@pytest.mark.parametrize("optimizer_on", ["workers", "servers"])
@pytest.mark.parametrize("kind", [torch.optim.Adagrad, torch.optim.SparseAdam, ht.RowWiseAdagrad])
def test_closures_loaded_state_and_a_changing_rate_act_as_in_one_process(kind, optimizer_on):
    def worker(job):
        model = make_model(ht.ServerEmbedding)
        optimizer = ht.DistributedOptimizer(kind(model.parameters(), lr=0.1), model, job)
        return train(model, optimizer, BATCHES[:, job.worker_index :: 2])

    got = run_ranks(worker, num_workers=2, config=RunConfig(optimizer_on=optimizer_on)).results[0]
    model = make_model(nn.Embedding)
    torch.testing.assert_close(got, train(model, kind(model.parameters(), lr=0.1), BATCHES))


@pytest.mark.parametrize("place", ["workers", "servers", "sharded"])
@pytest.mark.parametrize("when", ["before backward", "before step", "in a hook"])
@pytest.mark.parametrize("skipper", [0, 1])
def test_a_worker_that_skips_a_batch_does_not_keep_the_old_rate(place, when, skipper):
    def run(model, optimizer, batches, skipped=None):
        def set_rate(now):
            if now == when:
                optimizer.param_groups[0]["lr"] = 0.5 / (1 + step)

        optimizer.register_step_pre_hook(lambda *_: set_rate("in a hook"))
        for step, (ids,) in enumerate(batches):
            if step == skipped:
                continue
            set_rate("before backward")
            optimizer.zero_grad()
            (model[0](ids) * model[1](ids) - 1).square().mean().backward()
            set_rate("before step")
            optimizer.step()
        return model.state_dict()

    def worker(job):
        model = make_model(ht.ServerEmbedding)
        options = {"gradients": "sharded"} if place == "sharded" else {}
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, **options)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(BATCHES.flatten()), 8, job, shuffle=False)
        return [run(model, optimizer, loader, 2 if job.worker_index == skipper else 3) for _ in job.epochs(1)]

    config = RunConfig(optimizer_on=place.replace("sharded", "servers"))
    model = make_model(nn.Embedding)
    remaining = {2: 1 - skipper, 3: skipper}
    batches = [(ids.chunk(2)[remaining[step]] if step in remaining else ids,) for step, ids in enumerate(BATCHES)]
    expected = run(model, torch.optim.SGD(model.parameters(), lr=0.1), batches)
    torch.testing.assert_close(run_ranks(worker, num_workers=2, config=config).results, [[expected]] * 2)


def test_a_table_cannot_be_added_later():
    def worker(job):
        model = make_model(ht.ServerEmbedding)
        model[0].requires_grad_(False)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model[1].parameters(), lr=0.1), model, job)
        model[0].requires_grad_(True)
        with pytest.raises(ConfigError, match="cannot add a parameter group with an embedding table"):
            optimizer.add_param_group({"params": model[0].parameters()})
        return len(optimizer.param_groups)

    assert run_ranks(worker, num_workers=1).results[0] == 1
