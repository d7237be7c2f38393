"""The weight of a step among several groups counts the batches that it kept, and none that the script discarded."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import Layer, resolve
from hpcps.engine.update.local_steps import LocalUpdate

BATCH = 8
CLEAR = {
    "to None": lambda model: model.zero_grad(),
    "in place": lambda model: model.zero_grad(set_to_none=False),
    "through data": lambda model: [param.grad.data.zero_() for param in model.parameters()],
    "fused": lambda model: torch._foreach_zero_([param.grad for param in model.parameters()]),
}


def config(local_steps):
    """Two groups, which wait for each other in every step."""
    values = {
        "sync_mode": "hybrid",
        "sync_group_size": 2,
        "local_steps": local_steps,
        "capacity.prior": [1, 1, 1, 1],
        "capacity.rebalance": False,
        "capacity.warmup_steps": 1000,
        "merge.max_delay_frac": 0,
    }
    return resolve([Layer(source="test", values=values)]).config


def train(job, script, clear=None):
    """A letter for each batch: b backward, 0 a gradient of zeros, - continue, s backward and step.

    c calls ``clear`` and continues; C calls it before an s. A space is a ``break`` and the next epoch.
    """
    model = nn.Linear(3, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    loader = ht.DistributedLoader(TensorDataset(torch.ones(6 * BATCH, 3)), BATCH, job)
    for epoch in script.split():
        for letter, (x,) in zip(epoch, loader, strict=False):
            if letter in "cC":
                clear(model)
            if letter not in "c-":
                (model(x).mean() * (letter != "0")).backward()
            if letter in "sC":
                optimizer.step()
                optimizer.zero_grad()
    job.finish()


@pytest.fixture(params=[1, "off"], ids=["local steps", "pushed gradients"])
def applied_batches(request, monkeypatch):
    """Runs a script, and returns the weight that the servers have applied, in global batches."""
    apply = LocalUpdate.apply
    merged = []

    def spy(update, gradients, index, **others):
        merged.append(gradients.share.weight)
        return apply(update, gradients, index, **others)

    monkeypatch.setattr(LocalUpdate, "apply", spy)

    def run(script, clear=None):
        outcome = run_ranks(lambda job: train(job, script, clear), num_workers=4, config=config(request.param))
        assert [list(map(len, event["groups"])) for event in outcome.of_event("grouping")] == [[2, 2]]
        assert bool(merged) == (request.param == 1)
        return (sum(merged) / 2 if merged else outcome.applied_weight) / BATCH

    return run


@pytest.mark.parametrize("script", ["bbs", "b-bs", "bb s", "0bs", "00 s", "0-0s"])
def test_a_step_weighs_all_the_batches_that_it_has_kept(applied_batches, script):
    assert applied_batches(script) == 3


@pytest.mark.slow
@pytest.mark.parametrize("script", ["bbC", "bb C", "bb-C", "bbcs", "bb c-s"])
@pytest.mark.parametrize("clear", CLEAR)
def test_a_discarded_gradient_leaves_no_weight(applied_batches, clear, script):
    assert applied_batches(script, CLEAR[clear]) == 1


@pytest.mark.parametrize(("keeps", "gradient"), [(True, (2 * 2 + 1 * 3) / 3), (False, (1 + 3) / 2)])
def test_a_merge_weights_each_group_by_the_samples_of_its_step(keeps, gradient):
    """The first group computes a gradient of 1 twice, and keeps or zeroes the first. The second has one of 3."""

    def worker(job):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        for (x,) in ht.DistributedLoader(TensorDataset(torch.ones(BATCH, 1)), BATCH, job):
            if job.worker_index < 2:
                model(x).mean().backward()
                if not keeps:
                    model.zero_grad(set_to_none=False)
            model(x * (1 if job.worker_index < 2 else 3)).mean().backward()
            optimizer.step()
        job.finish()
        return model.weight.item()

    assert run_ranks(worker, num_workers=4, config=config(1)).results == pytest.approx([-gradient] * 4)
