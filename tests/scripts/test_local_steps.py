"""Groups that step their own optimizers: what equals sync mode, and that every change is applied once."""

from __future__ import annotations

import copy
import itertools
import logging
import os
import shutil
from functools import partial

import pytest
import torch
from faults import Faults
from position_optimizers import DualAveraging, WithMasterWeights
from ranks import run_ranks, seeded
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.layout import Group, Grouping
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import ConfigError
from hpcps.policy.group_count import ChooseLocalGroups
from hpcps.policy.grouping import GroupingDecision
from hpcps.protocol.messages import Kind
from hpcps.torch.update.site import UpdateSite
from hpcps.worker.merger import Merger

BATCH = 12
SIZES = (4, 4, 2, 2)
AT_ONCE = {"max_delay_frac": 0}
FAULTS = Faults(seed=1, delay_s=0.002, drop_frac=0.2, repeat_frac=0.3)


def settings(**changes):
    """Two groups of two workers from the first batch on, with 8 and 4 samples."""
    known = {
        "sync_mode": "hybrid",
        "sync_group_size": 2,
        "local_steps": 4,
        "capacity": {"prior": list(SIZES), "rebalance": False, "warmup_steps": 1000},
        "comm": {"shard_bytes": 1024},
    }
    given = {name: value for name, value in (known | changes).items() if value is not None}
    return resolve([nested_layer("test", given)]).config


def make_data(num_samples):
    generator = torch.Generator().manual_seed(1)
    inputs = torch.randn(num_samples, 6, generator=generator, dtype=torch.float64)
    return TensorDataset(inputs, torch.randint(3, (num_samples,), generator=generator))


def make_model():
    with seeded(0):
        return nn.Sequential(nn.Linear(6, 40), nn.Tanh(), nn.Linear(40, 3)).double()


def flat(model):
    return parameters_to_vector(model.parameters()).detach().clone()


def sgd(params):
    return torch.optim.SGD(params, lr=0.1)


def adam(params):
    return torch.optim.AdamW(params, lr=0.01)


def step(model, optimizer, x, y, loss=nn.functional.cross_entropy):
    optimizer.zero_grad()
    loss(model(x), y).backward()
    optimizer.step()


def train(job, data, make_optimizer=sgd, *, epochs=2, each_step=lambda job: None, folder="", **options):
    model = make_model()
    optimizer = ht.DistributedOptimizer(make_optimizer(model.parameters()), model, job)
    loader = ht.DistributedLoader(data, BATCH, job, shuffle=False)
    if folder:
        job.checkpoint(str(folder), every=12, keep=100)
    for _ in job.epochs(epochs):
        for x, y in loader:
            step(model, optimizer, x, y, **options)
            each_step(job)
    return flat(model)


def pooled(data, make_optimizer=sgd, *, epochs=2, **options):
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    for _ in range(epochs):
        for x, y in zip(*(each.split(BATCH) for each in data.tensors), strict=True):
            step(model, optimizer, x, y, **options)
    return flat(model)


def groupings(outcome):
    return [[len(group) for group in event["groups"]] for event in outcome.of_event("grouping")]


def assert_all(outcome, expected, tolerance=1e-12):
    for params in outcome.results:
        assert torch.equal(params, outcome.results[0])
    torch.testing.assert_close(outcome.results[0], expected, rtol=0, atol=tolerance)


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


@pytest.mark.full(ci=1)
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


@pytest.mark.full(ci=1)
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


@pytest.mark.full(ci=1)
@pytest.mark.parametrize("group_size", [1, 2])
def test_weights_that_only_the_first_worker_loads_are_the_final_ones_as_in_sync_mode(group_size):
    worker = partial(load_initial_weights_at_the_end, on_all=False)
    assert_all(run_ranks(worker, num_workers=4, config=settings(sync_group_size=group_size)), flat(make_model()), 0)


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize("kind", [WithMasterWeights, DualAveraging])
def test_an_optimizer_that_computes_the_parameters_from_its_state_keeps_the_merges(kind):
    data = make_data(20 * BATCH)
    config = settings(local_steps=1, merge=AT_ONCE)
    outcome = run_ranks(lambda job: train(job, data, kind), num_workers=4, config=config)
    assert groupings(outcome) == [[2, 2]]
    assert_all(outcome, pooled(data, kind))


# --- exactly once --------------------------------------------------------------------------------------


def count_steps(job, *, num_steps=60, at_step=lambda job, number: None, folder="", peeks=False, num_replays=0):
    """Every step moves each weight by its own amount, whatever the samples: the result counts the applied changes."""
    model = nn.Linear(600, 1, bias=False)
    nn.init.zeros_(model.weight)
    amounts = torch.linspace(1, 2, 600)
    loader = ht.DistributedLoader(amounts.expand(num_steps * BATCH // 2, -1), BATCH, job)
    if peeks:
        next(iter(loader))
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    if folder:
        job.checkpoint(str(folder), every=7, keep=100)
    for _ in job.epochs(2):
        for x in itertools.chain(loader, [amounts[None]] * num_replays):
            optimizer.zero_grad()
            (-model(x).mean()).backward()
            optimizer.step()
            at_step(job, job.num_steps)
    return model.weight.detach()[0] / amounts


@pytest.fixture
def changing_groups(monkeypatch):
    choices = itertools.cycle(
        [([0, 1], [2, 3]), ([0, 1], [2, 3]), ([0, 2], [1], [3]), ([0, 1, 2, 3],), ([0, 3], [1, 2])]
    )
    periods = itertools.cycle([8, 3, 5])

    def decide(self, by_speed, workers, cluster, *, present, least_period):
        ranks = sorted(workers)
        groups = tuple(Group(index=at, workers=tuple(ranks[i] for i in each)) for at, each in enumerate(next(choices)))
        period = next(periods) if len(groups) > 1 else 0
        return GroupingDecision(
            grouping=Grouping(generation=present.generation + 1, groups=groups, period=period), reason=""
        )

    monkeypatch.setattr(ChooseLocalGroups, "decide", decide)


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize("codec", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize("window", [{}, {"deadline": "fixed", "fixed_s": 0.0001}], ids=["grace", "hasty"])
def test_every_change_is_applied_once_across_migration_and_lost_messages(codec, window):
    def migrate(job, number):
        if job.is_first and number % 10 == 0:
            job.use_servers([number // 10 % 2])

    compression = {"rules": [f"*={codec}"], "responses": "on"}
    config = settings(compression=compression, window=window, staleness={"decay": "none"})
    outcome = run_ranks(
        partial(count_steps, at_step=migrate), num_workers=4, num_servers=2, config=config, faults=FAULTS
    )
    assert sum(stats.num_moves for stats in outcome.stats) >= 4
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("changing_groups")
def test_every_change_is_applied_once_across_regroupings():
    config = settings(grouping={"hold_steps": 1}, staleness={"decay": "none"}, compression={"rules": ["*=none"]})
    outcome = run_ranks(partial(count_steps, num_steps=120), num_workers=4, config=config, faults=FAULTS)
    assert {2, 3, 1} <= set(map(len, groupings(outcome)))
    assert_all(outcome, torch.full((600,), 120.0), 1e-3)


@pytest.mark.slow
def test_across_racks_assignments_are_requested_far_ahead_and_every_change_is_applied_once(folder):
    depths = set()

    def note_depth(job, number):
        job.loop.client.has_racks = True
        epoch = job.loop.batch.open_epochs[-1]
        depths.add(epoch.num_requested - epoch.num_assigned)

    worker = partial(count_steps, at_step=note_depth, folder=folder)
    for _ in range(2):
        outcome = run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
        assert_all(outcome, torch.full((600,), 60.0), 1e-3)
        keep_first(folder)
    assert max(depths) == 7


@pytest.mark.slow
def test_steps_outside_a_loader_count_once():
    config = settings(staleness={"decay": "none"}, capacity={"prior": [1] * 4, "rebalance": False})
    outcome = run_ranks(partial(count_steps, num_replays=20), num_workers=4, config=config)
    assert_all(outcome, torch.full((600,), 100.0), 1e-3)


# --- checkpoints ---------------------------------------------------------------------------------------


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda file: None)
    return tmp_path / "saved"


def keep_first(folder):
    """Leave what a job that was killed after its first checkpoint leaves."""
    first, *others = sorted(folder.glob("step-*"))
    assert others
    for each in others:
        shutil.rmtree(each)
    return first


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize("prior", [True, False], ids=["given groups", "the checkpoint's groups"])
def test_a_resume_gives_each_group_its_optimizer_state_and_the_servers_their_momentum(folder, prior):
    merge = AT_ONCE | {"outer_momentum": 0.5}
    fixed = {"min_batch_size": 3, "max_batch_size": 3}
    worker = partial(train, data=make_data(10 * BATCH), make_optimizer=adam, folder=folder)
    whole = run_ranks(worker, num_workers=4, config=settings(merge=merge, partition=fixed, local_steps=1))
    keep_first(folder)
    changes = {} if prior else {"sync_group_size": None, "capacity": None}
    resumed = run_ranks(worker, num_workers=4, config=settings(merge=merge, partition=fixed, local_steps=1, **changes))
    assert groupings(resumed) == [[2, 2]]
    assert_all(resumed, whole.results[0])


RESUMES = {
    "sync": (4, {"sync_mode": "sync", "local_steps": None}),
    "gradients": (4, {"local_steps": "off"}),
    "other groups": (3, {"sync_group_size": 1, "capacity": {"prior": [1, 1, 1], "warmup_steps": 1000}}),
}


@pytest.mark.slow
@pytest.mark.full(ci=1)
@pytest.mark.parametrize("direction", ["from", "to"])
@pytest.mark.parametrize("other", RESUMES)
def test_every_change_is_applied_once_across_a_resume_with_other_groups_or_modes(folder, other, direction):
    exact = {"staleness": {"decay": "none", "lookahead": False}}
    runs = [(4, settings(**exact)), (RESUMES[other][0], settings(**exact, **RESUMES[other][1]))]
    for num_workers, config in runs if direction == "from" else reversed(runs):
        if folder.exists():
            keep_first(folder)
        outcome = run_ranks(partial(count_steps, folder=folder), num_workers=num_workers, config=config)
        assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_a_resume_counts_its_checkpoint_once_if_a_peek_at_a_batch_has_formed_the_groups(folder):
    worker = partial(count_steps, folder=folder, peeks=True)
    run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
    keep_first(folder)
    outcome = run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_the_final_model_is_exact_although_all_groups_hold_the_same_compressed_response(folder):
    compression = {"rules": ["*=int8"], "responses": "on"}
    config = settings(compression=compression, merge=AT_ONCE, staleness={"decay": "none"})
    outcome = run_ranks(partial(count_steps, folder=folder), num_workers=4, config=config)
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_an_export_is_the_merged_model(folder, tmp_path):
    outcome = run_ranks(partial(train, data=make_data(90), folder=folder), num_workers=4, config=settings())
    assert main(["ckpt", "export", str(folder), str(tmp_path / "model.pt")]) == 0
    model = make_model()
    model.load_state_dict(torch.load(tmp_path / "model.pt")["model"])
    assert torch.equal(flat(model), outcome.results[0])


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
def test_auto_pushes_gradients_once_the_optimizer_state_turns_out_not_to_fit(monkeypatch):
    monkeypatch.setattr(UpdateSite, "_state_fits", lambda self, beside_batch: not beside_batch)
    data = make_data(20 * BATCH)
    outcome = run_ranks(
        partial(train, data=data, make_optimizer=adam), num_workers=4, config=settings(local_steps="auto")
    )
    assert [event["on"] for event in outcome.of_event("optimizer")] == ["workers", "servers"]
    expected = pooled(data, adam)
    assert (outcome.results[0] - expected).norm() < 0.7 * (flat(make_model()) - expected).norm()


def test_parameters_that_share_memory_are_refused():
    def worker(job):
        model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
        model[1].weight.data = model[0].weight.data
        ht.DistributedOptimizer(sgd(model.parameters()), model, job)

    with pytest.raises(ConfigError, match="cannot merge the local steps .* shares its memory"):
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
