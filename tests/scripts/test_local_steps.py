"""Groups that step their own optimizers: what equals sync mode, and that every change is applied once."""

from __future__ import annotations

import copy
import logging
from functools import partial

import pytest
import torch
from local_step_scripts import (
    AT_ONCE,
    BATCH,
    FAULTS,
    adam,
    assert_all,
    flat,
    groupings,
    make_data,
    make_model,
    settings,
    sgd,
    step,
    train,
)
from position_optimizers import DualAveraging, WithMasterWeights
from ranks import run_ranks
from torch import nn
from torch.nn.utils import parameters_to_vector

import hpcps.torch as ht
from hpcps.engine.update.site import UpdateSite
from hpcps.errors import ConfigError
from hpcps.protocol.messages import Kind
from hpcps.worker.merger import Merger


def pooled(data, make_optimizer=sgd, *, epochs=2, **options):
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    for _ in range(epochs):
        for x, y in zip(*(each.split(BATCH) for each in data.tensors), strict=True):
            step(model, optimizer, x, y, **options)
    return flat(model)


# --- what equals sync mode -----------------------------------------------------------------------------


@pytest.mark.slow
def test_one_group_has_the_bits_of_sync_mode():
    worker = partial(train, data=make_data(100), make_optimizer=adam)
    hybrid = run_ranks(worker, num_workers=4, config=settings(sync_group_size=None, local_steps=None))
    sync = settings(sync_mode="sync", heterogeneous=True, sync_group_size=None, local_steps=None)
    assert groupings(hybrid) == []
    assert torch.equal(hybrid.results[0], run_ranks(worker, num_workers=4, config=sync).results[0])


LOSSES = {
    "mean": nn.functional.cross_entropy,
    "sum": partial(nn.functional.cross_entropy, reduction="sum"),
    "class weights": partial(nn.functional.cross_entropy, weight=torch.tensor([1.0, 2, 5], dtype=torch.float64)),
}


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "tail"), [("mean", 0), ("mean", 1), ("mean", 7), ("sum", 0), ("class weights", 7)])
def test_a_period_of_one_without_delay_equals_sync_mode_under_plain_sgd(loss, tail):
    data = make_data(5 * BATCH + tail)
    worker = partial(train, data=data, loss=LOSSES[loss], each_step=lambda job: job.mean(1.0))
    outcome = run_ranks(worker, num_workers=4, num_servers=2, config=settings(local_steps=1, merge=AT_ONCE))
    assert groupings(outcome) == [[2, 2]]
    assert_all(outcome, pooled(data, loss=LOSSES[loss]), 1e-7 if loss == "class weights" else 1e-12)


# --- the rule ------------------------------------------------------------------------------------------


class SignDescent(torch.optim.Optimizer):
    """It couples all parameters, so that servers could not run it."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        params = self.param_groups[0]["params"]
        norm = parameters_to_vector(param.grad for param in params).norm()
        for param in params:
            param -= self.param_groups[0]["lr"] * param.grad.sign() / (1 + norm)


def simulate(data, make_optimizer, *, period, rate=1.0, momentum=0.0):
    """Two groups in one process, with one shard. Its turn is the first step of each period."""
    models = [make_model(), make_model()]
    optimizers = [make_optimizer(model.parameters()) for model in models]
    merged = flat(models[0])
    velocity = torch.zeros_like(merged)
    batches = list(zip(*(each.split(BATCH) for each in data.tensors), strict=True))
    for number, (x, y) in enumerate(batches):
        for model, optimizer, xs, ys in zip(models, optimizers, x.split(8), y.split(8), strict=True):
            step(model, optimizer, xs, ys)
        if number % period == 0 or number == len(batches) - 1:
            change = (2 * flat(models[0]) + flat(models[1])) / 3 - merged
            velocity = momentum * velocity + change
            merged = merged + rate * (change + momentum * velocity)
            for model in models:
                nn.utils.vector_to_parameters(merged.clone(), model.parameters())
    return merged


@pytest.mark.slow
@pytest.mark.parametrize(("make_optimizer", "rate", "momentum"), [(adam, 1, 0), (SignDescent, 1, 0), (adam, 0.7, 0.9)])
def test_groups_step_their_own_optimizers_and_servers_the_outer_one(make_optimizer, rate, momentum):
    data = make_data(11 * BATCH)
    config = settings(merge=AT_ONCE | {"outer_lr": rate, "outer_momentum": momentum}, comm={})
    outcome = run_ranks(
        partial(train, data=data, make_optimizer=make_optimizer, epochs=1), num_workers=4, config=config
    )
    assert_all(outcome, simulate(data, make_optimizer, period=4, rate=rate, momentum=momentum))


def test_an_optimizer_that_calls_its_closure_uses_the_loss_of_its_group():
    data = make_data(6 * BATCH)

    def worker(job):
        model = make_model()
        optimizer = ht.DistributedOptimizer(torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3), model, job)
        for x, y in ht.DistributedLoader(data, BATCH, job, shuffle=False):

            def closure(x=x, y=y):
                optimizer.zero_grad()
                loss = nn.functional.cross_entropy(model(x), y)
                loss.backward()
                return loss

            losses.setdefault(job.worker_index, []).append(optimizer.step(closure).item())
        job.finish()

    losses = {}
    run_ranks(worker, num_workers=4, config=settings())
    x, y = (each[:BATCH] for each in data.tensors)
    assert losses[0] == losses[1] and losses[2] == losses[3]
    assert losses[2][0] == pytest.approx(nn.functional.cross_entropy(make_model()(x[8:]), y[8:]).item())


@pytest.mark.slow
def test_shards_take_turns_members_stay_equal_and_parameters_keep_their_storage():
    def worker(job):
        model = make_model()
        addresses = [param.data_ptr() for param in model.parameters()]
        optimizer = ht.DistributedOptimizer(adam(model.parameters()), model, job)
        history, clocks = [], []
        for x, y in ht.DistributedLoader(make_data(16 * BATCH), BATCH, job):
            step(model, optimizer, x, y)
            history.append(flat(model))
            clocks.append(sum(job.loop.client.protocol.clocks))
        job.finish()
        assert addresses == [param.data_ptr() for param in model.parameters()]
        return torch.stack(history), clocks

    outcome = run_ranks(worker, num_workers=4, config=settings(), faults=FAULTS)
    histories, clocks = zip(*outcome.results, strict=True)
    assert len(outcome.jobs[0].loop.client.route.shards) == 4
    assert clocks[0] == list(range(1, 17))
    assert torch.equal(histories[0], histories[1]) and torch.equal(histories[2], histories[3])
    assert not torch.equal(histories[0], histories[2])


def test_a_member_that_lags_merges_the_same_response_as_the_others(monkeypatch):
    after_step = Merger.after_step

    def lag(merger, *args, **options):
        client = merger._client
        if client.rank == client.roles.workers[1]:  # until the response to the next push of shard 0, rank 1's
            clock = client.protocol.clocks[0] + 1
            client.control.wait("it", until=lambda: client.protocol.response_clock(0, Kind.GRADIENT) >= clock)
        return after_step(merger, *args, **options)

    def worker(job):
        model = make_model()
        optimizer = ht.DistributedOptimizer(adam(model.parameters()), model, job)
        for x, y in ht.DistributedLoader(make_data(3 * BATCH), BATCH, job):
            step(model, optimizer, x, y)
        own = flat(model)
        job.finish()
        return own

    monkeypatch.setattr(Merger, "after_step", lag)
    results = run_ranks(worker, num_workers=4, config=settings(local_steps=1, comm={})).results
    assert torch.equal(results[0], results[1])


def load_initial_weights_at_the_end(job, *, on_all):
    model = make_model()
    best = copy.deepcopy(model.state_dict())
    optimizer = ht.DistributedOptimizer(adam(model.parameters()), model, job)
    for x, y in ht.DistributedLoader(make_data(6 * BATCH), BATCH, job):
        step(model, optimizer, x, y)
    if on_all or job.is_first:
        model.load_state_dict(best)
    job.finish()
    return flat(model)


def test_weights_that_all_workers_load_before_the_end_are_the_final_ones():
    worker = partial(load_initial_weights_at_the_end, on_all=True)
    assert_all(run_ranks(worker, num_workers=4, config=settings()), flat(make_model()), 0)


@pytest.mark.slow
@pytest.mark.parametrize("group_size", [1, 2])
def test_weights_that_only_the_first_worker_loads_are_the_final_ones_as_in_sync_mode(group_size):
    worker = partial(load_initial_weights_at_the_end, on_all=False)
    assert_all(run_ranks(worker, num_workers=4, config=settings(sync_group_size=group_size)), flat(make_model()), 0)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [WithMasterWeights, DualAveraging])
def test_an_optimizer_that_computes_the_parameters_from_its_state_keeps_the_merges(kind):
    data = make_data(20 * BATCH)
    config = settings(local_steps=1, merge=AT_ONCE)
    outcome = run_ranks(lambda job: train(job, data, kind), num_workers=4, config=config)
    assert groupings(outcome) == [[2, 2]]
    assert_all(outcome, pooled(data, kind))


# --- what needs the servers' optimizer -----------------------------------------------------------------


def with_sharded_gradients(job):
    model = nn.Linear(4, 1)
    ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job, gradients="sharded")
    return job.loop.stepper.site.on_servers


def test_sharded_gradients_are_refused_by_name_and_auto_pushes_gradients_for_them():
    with pytest.raises(ConfigError, match="cannot accept local_steps=4: .* gradients='sharded'"):
        run_ranks(with_sharded_gradients, num_workers=4, config=settings())
    assert all(run_ranks(with_sharded_gradients, num_workers=4, config=settings(local_steps="auto")).results)


@pytest.mark.slow
def test_auto_pushes_gradients_if_the_optimizer_state_does_not_fit(monkeypatch):
    monkeypatch.setattr(UpdateSite, "_state_fits", lambda self: False)
    data = make_data(20 * BATCH)
    outcome = run_ranks(
        partial(train, data=data, make_optimizer=adam), num_workers=4, config=settings(local_steps="auto")
    )
    assert [event["on"] for event in outcome.of_event("optimizer")] == ["servers"]
    expected = pooled(data, adam)
    assert (outcome.results[0] - expected).norm() < 0.7 * (flat(make_model()) - expected).norm()


def test_parameters_that_share_memory_are_refused():
    def worker(job):
        model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
        model[1].weight.data = model[0].weight.data
        ht.DistributedOptimizer(sgd(model.parameters()), model, job)

    with pytest.raises(ConfigError, match="cannot merge the local steps .* shares its memory .* --sync-mode sync"):
        run_ranks(worker, num_workers=4, config=settings())


def test_a_job_that_ends_without_a_merge_gets_a_warning(caplog, monkeypatch):
    def worker(job):
        model = make_model()
        optimizer = ht.DistributedOptimizer(sgd(model.parameters()), model, job)
        for x, y in ht.DistributedLoader(make_data(6 * BATCH), BATCH, job):
            step(model, optimizer, x, y)

    monkeypatch.setattr(logging.getLogger("hpcps"), "propagate", True)
    run_ranks(worker, num_workers=4, config=settings())
    records = set(caplog.records)  # pytest may capture a record at two loggers
    assert sum("the job ends without a merge" in record.getMessage() for record in records) == 1
