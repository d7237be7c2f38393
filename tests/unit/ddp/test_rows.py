"""Balancing behind ``forward`` gives torchrun's parameters, whatever the loss, and moves rows where it may."""

from __future__ import annotations

import copy
import dataclasses
import gc
import pickle
import threading
import weakref
from contextlib import nullcontext

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, flat, make_model, with_hpcps, with_torch
from torch import nn
from torch.utils.checkpoint import checkpoint

NUM_STEPS = 10


def batches(rank, *, size=8, length=None):
    """With ``length``, a function of the step, the rows are sequences."""
    generator = torch.Generator().manual_seed(rank.index)
    for step in range(NUM_STEPS):
        shape = (size,) if length is None else (size, length(step))
        x = torch.randn(*shape, NUM_FEATURES, generator=generator, dtype=torch.float64)
        yield step, x, torch.rand(*shape, NUM_CLASSES, generator=generator, dtype=torch.float64)


def squared(rank, model, step, x, y):
    rank.backward((model(x) - y).square().mean())


def training(make=make_model, step=squared, *, ddp=None, **data):
    def script(rank):
        network = make().double()
        generator = torch.Generator().manual_seed(0)
        for param in network.parameters():
            nn.init.uniform_(param, -0.4, 0.4, generator=generator)
        model = rank.wrap(network, **(ddp or {}))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        options = {name: each(rank) if name == "length" else each for name, each in data.items()}
        for batch in batches(rank, **options):
            optimizer.zero_grad()
            step(rank, model, *batch)
            optimizer.step()
        return torch.cat([flat(model), *(each.flatten().double() for each in model.buffers())])

    return script


def check(script, num_workers=2, **settings):
    run = with_hpcps(script, num_workers, **settings)
    for ours, theirs in zip(run.results, with_torch(script, num_workers), strict=True):
        torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-12)
    return run


def last_sizes(run):
    return [rank.sizes[-1] for rank in run.ranks]


LOSSES = {
    "batch Dice": lambda p, y: 1 - 2 * (p.sigmoid() * y).sum() / (p.sigmoid() + y).sum(),
    "in-batch negatives": lambda p, y: F.cross_entropy(p @ y.T, torch.arange(len(y))),
    "a mean over a mask": lambda p, y: ((p - y).square() * (y > 0.5)).sum() / (y > 0.5).sum(),
    "len(y) in a term": lambda p, y: (p - y).square().sum() / len(y) ** 0.5,
    "a numpy statistic": lambda p, y: (p - float(y.numpy().max())).square().mean(),
    "a branch on the loss": lambda p, y: (loss := (p - y).square().mean()) * (0.1 if loss.item() > 0.2 else 1),
    "a write to the outputs": lambda p, y: p.sub_(y).square().mean(),
}


@pytest.mark.parametrize("name", LOSSES)
def test_any_loss_is_balanced(name):
    run = check(training(step=lambda rank, model, _, x, y: rank.backward(LOSSES[name](model(x), y))))
    assert last_sizes(run) == [12, 4]
    assert "balancing behind forward: faster workers compute rows of Sequential" in run.notes
    assert not run.warnings


@pytest.mark.parametrize("reduce", ["servers", "torch"])
def test_four_workers_get_rows_by_their_speeds(reduce):
    run = check(training(size=14), 4, comm={"reduce": reduce})
    assert last_sizes(run) == [24, 8, 16, 8]


def test_rows_of_other_lengths_keep_their_padding():
    def over_positions(rank, model, _, x, y):
        rank.backward((model(x).log_softmax(1) * y).mean())

    run = check(training(step=over_positions, length=lambda rank: lambda step: 5 + (step + rank.index) % 2))
    assert last_sizes(run)[0] > 8 and sum(last_sizes(run)) == 16


def test_a_sender_with_longer_rows_gives_more_of_them():
    run = check(training(size=16, length=lambda rank: lambda _: 4 + 8 * rank.index))
    assert last_sizes(run) == [27, 5]


@dataclasses.dataclass
class Outputs:
    values: torch.Tensor
    extras: dict


class Nested(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = make_model()

    def forward(self, x, *, more, scale, mode):
        values = self.network(x + more["shift"][0] + more["shared"]) * scale
        return Outputs(values, {"best": values.argmax(-1), "mode": mode, "unused": values.exp(), "nothing": None})


def test_nested_arguments_and_results_travel_with_each_ranks_own_numbers():
    def step(rank, model, _, x, y):
        more = {"shift": [x.square()], "shared": torch.full((NUM_FEATURES,), rank.index / 4)}
        found = model(x, more=more, scale=1.5 + rank.index, mode="train")
        assert found.extras["mode"] == "train" and torch.equal(found.extras["best"], found.values.argmax(-1))
        rank.backward((found.values - y).square().mean() / 8)

    assert last_sizes(check(training(Nested, step))) == [12, 4]


class Towers(nn.Module):
    """Returns its loss. Its trunk gets inputs that need a gradient, and one tower runs only if asked."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(NUM_FEATURES))
        self.trunk = make_model()
        self.other = nn.Linear(NUM_FEATURES, NUM_CLASSES)

    def forward(self, x, y, runs=True, uses=True):
        found = self.trunk(x + self.shift)
        other = self.other(x) if runs else None
        loss = (found - found.mean(0) - y).square().mean()
        return loss + (other - y).square().mean() if runs and uses else loss


@pytest.mark.parametrize("length", [None, lambda rank: lambda _: 3 + rank.index], ids=["joined", "apart"])
def test_a_model_that_returns_its_loss_has_its_trunk_served(length):
    data = {} if length is None else {"length": length}
    run = check(training(Towers, lambda rank, model, _, x, y: rank.backward(model(x, y)), **data))
    assert "rows of trunk (Sequential), other (Linear)" in run.notes


@pytest.mark.parametrize("argument", ["runs", "uses"])
@pytest.mark.parametrize("worker", [0, 1])
def test_a_worker_may_leave_out_a_call_or_its_result(argument, worker):
    def step(rank, model, number, x, y):
        rank.backward(model(x, y, **{argument: rank.index != worker or number < 5}))

    run = check(training(Towers, step, ddp={"find_unused_parameters": True}))
    assert "balancing behind forward" in run.notes and not run.warnings


@pytest.mark.parametrize("worker", [0, 1])
def test_one_worker_may_make_a_forward_pass_that_it_discards(worker):
    def step(rank, model, number, x, y):
        if rank.index == worker and number in (5, 7):
            model(x.flip(0) + 1)
        squared(rank, model, number, x, y)

    assert last_sizes(check(training(step=step))) == [12, 4]


@pytest.mark.parametrize("length", [None, lambda rank: lambda _: 3 + rank.index], ids=["joined", "apart"])
def test_a_gradient_penalty_takes_the_way_back_twice(length):
    def step(rank, model, _, x, y):
        found = model(x.requires_grad_())
        (slope,) = torch.autograd.grad(found.sum(), x, create_graph=True)
        rank.backward((found - y).square().mean() + slope.square().mean())

    data = {} if length is None else {"length": length}
    assert last_sizes(check(training(step=step, **data)))[0] > 8


def accumulating(between=lambda model: None):
    def step(rank, model, number, x, y):
        with model.no_sync():
            squared(rank, model, number, 2 * x, y)
        between(model)
        squared(rank, model, number, x, y)

    return step


def test_rows_move_in_each_pass_of_an_accumulation():
    assert [rank.sizes[-2:] for rank in check(training(step=accumulating())).ranks] == [[12, 12], [4, 4]]


def test_clipping_before_the_reduction_keeps_all_rows_in_place():
    run = check(training(step=accumulating(lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.05))))
    assert not run.is_uneven and "changes its gradient before it is reduced" in run.warnings


def test_two_passes_and_a_retained_graph():
    def step(rank, model, _, x, y):
        with model.no_sync():
            first, second = model(x), model(-x)
            rank.backward((first * second).mean(), retain_graph=True)
            rank.backward((first - y).square().mean())
        squared(rank, model, 0, x, y)

    assert last_sizes(check(training(step=step))) == [12, 4]


class Checkpointed(nn.Module):
    def __init__(self, is_reentrant):
        super().__init__()
        self.first, self.rest = nn.Linear(NUM_FEATURES, NUM_FEATURES), make_model()
        self.is_reentrant = is_reentrant

    def forward(self, x):
        return checkpoint(self.rest, self.first(x), use_reentrant=self.is_reentrant)


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_checkpointed_activations(is_reentrant):
    assert last_sizes(check(training(lambda: Checkpointed(is_reentrant)))) == [12, 4]


@pytest.mark.parametrize(("is_reentrant", "moves"), [(False, True), (True, False)])
def test_only_a_plain_checkpoint_may_be_called_twice(is_reentrant, moves):
    run = check(training(lambda: Checkpointed(is_reentrant), length=lambda rank: lambda _: 3 + rank.index))
    assert run.is_uneven == moves


class Inner(nn.Module):
    """Applies a function between two layers, which the test then admits one by one."""

    def __init__(self, between):
        super().__init__()
        self.first, self.last = nn.Linear(NUM_FEATURES, 12), nn.Linear(12, NUM_CLASSES)
        self.register_buffer("mean", torch.zeros(12))
        self.between = between
        self.num_calls = 0

    def forward(self, x):
        return self.last(self.between(self, self.first(x).tanh()))


class CenteredGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, values):
        return values.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient - gradient.mean(0)


def moving_average(model, values):
    model.mean.lerp_(values.detach().mean(0), 0.1)
    return values


def counting(model, values):
    model.num_calls += 1
    return values / model.num_calls


def keeping(model, values):
    model.kept = values
    return values


REFUSED = {
    "combines the rows of a batch": lambda _, values: values - values.mean(0),
    "combines the rows of a batch in its gradient": lambda _, values: CenteredGradient.apply(values),
    "writes to its input or to a tensor that outlives the call": moving_average,
    "keeps a count or values of its batch in its attributes": counting,
    "keeps a count or values": keeping,
    "fails for a part of its batch": lambda _, values: values.view(8, 12),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_refused_module_leaves_its_layers_to_be_served(reason):
    run = check(training(lambda: Inner(REFUSED[reason]), ddp={"broadcast_buffers": False}))
    assert f"rows of first (Linear), last (Linear) for slower ones; Inner {reason}" in run.notes


def test_features_that_a_hook_collects_are_those_of_the_ranks_own_batches():
    def script(rank):
        network = make_model()
        features = []
        network[1].register_forward_hook(lambda _, __, output: features.append(output))
        model = rank.wrap(network)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _, x, y in batches(rank):
            optimizer.zero_grad()
            rank.backward((model(x) - y).square().mean() + features[-1].std(0).mean())
            optimizer.step()
        return torch.cat([flat(model), torch.cat(features).detach().flatten()])

    assert "Sequential leaves values of its batch behind" in check(script).notes


def test_a_module_that_depends_on_its_rank_is_not_served():
    def step(rank, model, *batch):
        model.module.factor = 1 + rank.index
        squared(rank, model, *batch)

    run = check(training(lambda: Inner(lambda model, values: values * model.factor), step))
    assert not run.is_uneven and "Inner gives other outputs on other workers" in run.warnings


def test_a_parameter_whose_local_gradient_is_read_keeps_its_rows():
    def step(rank, model, _, x, y):
        loss = (model(x) - y).square().mean()
        if rank.session is not None:
            rank.session.before_grad([loss], [model.module[-1].weight])
        (local,) = torch.autograd.grad(loss, model.module[-1].weight, retain_graph=True)
        rank.backward(loss / local.norm())

    assert "rows of 0 (Linear) for slower ones; Sequential has a parameter whose" in check(training(step=step)).notes


@pytest.mark.parametrize(("size", "expected"), [(16, [16, 16]), (20, [24, 16]), (64, [96, 32])])
def test_batch_norm_keeps_sixteen_rows(size, expected):
    def script(rank):
        network = make_model(nn.BatchNorm1d(12)).double()
        seen = []
        network[1].register_forward_pre_hook(lambda layer, args: seen.append(len(args[0])) if layer.training else None)
        model = rank.wrap(network)
        for batch in batches(rank, size=size):
            squared(rank, model, *batch)
        return seen[-1], int(network[1].num_batches_tracked)

    assert with_hpcps(script).results == [(each, NUM_STEPS) for each in expected]


def test_dropout_is_admitted_and_copies_of_the_model_are_plain():
    def script(rank):
        model = rank.wrap(make_model(nn.Dropout(0.5)))
        for batch in batches(rank):
            squared(rank, model, *batch)
        copies = copy.deepcopy(model.module), pickle.loads(pickle.dumps(model.module))
        return [name for each in (model.module, *copies) for layer in each.modules() for name in vars(layer)]

    run = with_hpcps(script)
    assert last_sizes(run) == [12, 4] and "rows of Sequential for" in run.notes
    assert "forward" not in run.results[0]


def test_autocast_with_a_loss_scale():
    def script(rank):
        model = rank.wrap(make_model().float())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler("cpu")
        for _, x, y in batches(rank):
            optimizer.zero_grad()
            with torch.autocast("cpu", torch.bfloat16) if rank.index else nullcontext():
                found = model(x.float())
            assert found.dtype == (torch.bfloat16 if rank.index else torch.float32)
            rank.backward(scaler.scale((found - y).square().mean()))
            scaler.step(optimizer)
            scaler.update()
        return flat(model)

    run = with_hpcps(script)
    expected = with_torch(script)[0]
    assert last_sizes(run) == [12, 4]
    assert (run.results[0] - expected).norm() < 1e-2 * (expected - flat(make_model())).norm()


def test_equal_workers_are_left_alone():
    calls = []

    def make():
        network = make_model()
        network.register_forward_pre_hook(lambda module, _: calls.append("forward" in vars(module)))
        return network

    run = with_hpcps(training(make), capacity={"prior": [1, 1], "rebalance": False, "warmup_steps": 1000})
    assert not run.is_uneven and calls == [False] * 2 * NUM_STEPS


@pytest.mark.parametrize("worker", [0, 1])
def test_a_worker_that_waits_for_the_other_in_a_collective_only_costs_it_its_patience(worker):
    def step(rank, model, number, x, y):
        if number == 5:
            if rank.index == worker:
                model(x)
            rank.total(torch.zeros(1))
        squared(rank, model, number, x, y)

    run = check(training(step=step))
    assert last_sizes(run) == [12, 4] and not run.warnings


def test_a_later_model_is_served_and_the_earlier_one_is_freed():
    collecting = threading.Lock()

    def script(rank):
        references = []
        for _ in range(2):
            model = rank.wrap(make_model())
            references.append(weakref.ref(model.module))
            for batch in batches(rank):
                squared(rank, model, *batch)
        with collecting:  # a collection returns at once while another thread's is running
            gc.collect()  # frees the wrapper, and so releases what the session knows of it
            gc.collect()
        return references[0]() is None

    run = with_hpcps(script, comm={"reduce": "torch"})
    assert last_sizes(run) == [12, 4] and run.results == [True, True]


def test_one_row_of_an_expanded_tensor_travels():
    def step(rank, model, _, x, y):
        rank.backward(model(x[:, :1].expand(-1, NUM_FEATURES))[:, 0].sum() / 10)

    assert last_sizes(check(training(lambda: nn.Sequential(nn.Linear(NUM_FEATURES, 1)), step, size=2))) == [3, 1]


def test_rows_stay_in_the_steps_in_which_the_ranks_have_chosen_other_tasks():
    def step(rank, model, number, x, y):
        model.module.task = 1 + rank.index * (number in (5, 8))
        squared(rank, model, number, x, y)

    run = check(training(lambda: Inner(lambda model, values: values * model.task), step))
    assert run.ranks[0].sizes[4:] == [12, 8, 8, 12, 8, 8]  # the step after a change tests the module


def test_a_hook_that_is_added_later_sees_the_ranks_own_rows():
    def step(rank, model, number, x, y):
        seen = []
        with model.module[1].register_forward_hook(lambda *args: seen.append(args[2])) if number > 4 else nullcontext():
            loss = (model(x) - y).square().mean()
        rank.backward(loss + sum(each.std(0).mean() for each in seen))

    assert check(training(step=step)).ranks[0].sizes[4] == 12


def test_a_partial_gradient_may_be_discarded():
    assert last_sizes(check(training(step=accumulating(lambda model: model.zero_grad())))) == [12, 4]


def test_weights_that_follow_the_local_gradient_keep_all_rows_in_place():
    def ascend(model):
        with torch.no_grad():
            for param in model.parameters():
                param.add_(param.grad, alpha=1e-6)
        model.zero_grad()

    run = check(training(step=accumulating(ascend)))
    assert not run.is_uneven and "before it is reduced" in run.warnings
