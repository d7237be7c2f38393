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
