"""What a script does to ``p.grad`` after a backward pass in ``no_sync`` has the effect that it has in one process."""

from __future__ import annotations

import contextlib
import copy
import inspect
from functools import partial

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import DataError

pytestmark = pytest.mark.slow

BATCH = 12
with torch.random.fork_rng(devices=[]):
    torch.manual_seed(0)
    MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    DATA = TensorDataset(torch.randn(6 * BATCH + 1, 4), torch.randint(3, (6 * BATCH + 1,)))
    """The last batch leaves two workers without samples, and is accumulated into the next epoch."""


def each(change):
    return lambda model: [change(param) for param in model.parameters()]


def differentiate_and_clear(model):
    torch.autograd.grad(model(DATA[0][0]).sum(), list(model.parameters()))
    model.zero_grad()


def differentiate_and_scale(model):
    held = [param.grad for param in model.parameters()]
    torch.autograd.grad(model(DATA[0][0]).sum(), list(model.parameters()))
    torch._foreach_mul_(held, 0.5)


CLEARS = {
    "fill": each(lambda param: param.grad.fill_(0)),
    "set to None": each(lambda param: setattr(param, "grad", None)),
    "zero through data": each(lambda param: param.grad.data.zero_()),
    "zero in place": lambda model: model.zero_grad(set_to_none=False),
    "copy zeros": each(lambda param: param.grad.copy_(torch.zeros_like(param.grad))),
    "assign zeros": each(lambda param: setattr(param, "grad", torch.zeros_like(param.grad))),
    "own zeros": each(lambda param: setattr(param, "grad", torch.zeros_like(param))),
    "assign to data": each(lambda param: setattr(param.grad, "data", param.grad * 0)),
    "multiply by zero": each(lambda param: setattr(param, "grad", param.grad.__imul__(0))),
    "initialize": each(lambda param: nn.init.constant_(param.grad, 0)),
    "differentiate and clear": differentiate_and_clear,
}
CHANGES = CLEARS | {
    "read": each(lambda param: param.grad.norm().item()),
    "replace data": each(lambda param: setattr(param.grad, "data", param.grad.data / 2)),
    "set storage": each(lambda param: param.grad.set_(param.grad / 2)),
    "drop one layer": lambda model: model[0].zero_grad(),
    "zero one layer": lambda model: model[0].zero_grad(set_to_none=False),
    "scale": each(lambda param: param.grad.mul_(0.5)),
    "differentiate and scale": differentiate_and_scale,
    "replace": each(lambda param: setattr(param, "grad", param.grad / 2)),
    "decay": each(lambda param: param.grad.data.add_(param.data, alpha=0.1)),
    "zero and add": each(lambda param: param.grad.zero_().add_(0.1)),
}


def train(job, *, change, habit="mean"):
    model = copy.deepcopy(MODEL)
    forward = model
    if job and habit == "compiled":
        forward = torch.compile(model.forward, backend="aot_eager", fullgraph=True, dynamic=False)
        change = torch.compile(change, backend="aot_eager")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    loader = DataLoader(DATA, BATCH)
    has_micro = job and habit in ("micro-batches", "leaves micro-batches", "compiled")
    if job:
        gradients = "sharded" if habit == "sharded" else "replicated"
        optimizer = ht.DistributedOptimizer(optimizer, model, job, gradients=gradients)
        loader = ht.DistributedLoader(DATA, BATCH, job, shuffle=False, micro_batch=2 if has_micro else None)
    epochs = job.epochs(2) if job else range(2)
    for index, batch in enumerate(batch for _ in epochs for batch in loader):
        accumulates = index % 2 == 0 or habit == "never reduces"
        with optimizer.no_sync() if job and accumulates else contextlib.nullcontext():
            for x, y in batch if has_micro else [batch]:
                if habit == "ignored targets":
                    y = y.where(x[:, 0] < 0.8, -100)
                nn.functional.cross_entropy(forward(x), y, reduction="sum" if habit == "sum" else "mean").backward()
                if habit == "leaves micro-batches" and accumulates:
                    break
        if accumulates or habit == "every pass":
            change(model)
        if index % 2:
            if job and habit == "never reduces":
                optimizer.average_gradients()
            optimizer.step()
            if habit == "after the step":
                change(model)
            else:
                optimizer.zero_grad()
    if job:
        job.finish()
    return model.state_dict()


def run(worker, *, num_workers=3, mode="sync", optimizer_on="auto"):
    capacity = {"prior": [7, 3, 2][:num_workers], "rebalance": False}
    settings = {"sync_mode": mode, "capacity": capacity, "optimizer_on": optimizer_on}
    config = resolve([nested_layer("test", settings)]).config
    return run_ranks(worker, num_workers=num_workers, config=config).results


def check(*, num_workers=3, optimizer_on="auto", **options):
    expected = train(None, **options)
    for result in run(partial(train, **options), num_workers=num_workers, optimizer_on=optimizer_on):
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("num_workers", [3, 1])
@pytest.mark.parametrize("habit", ["mean", "sum", "micro-batches", "sharded", "never reduces"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_reaches_the_step(change, habit, num_workers):
    check(change=CHANGES[change], habit=habit, num_workers=num_workers)


@pytest.mark.parametrize("num_workers", [3, 1])
@pytest.mark.parametrize("optimizer_on", ["workers", "servers"])
@pytest.mark.parametrize("habit", ["every pass", "after the step", "never reduces"])
@pytest.mark.parametrize("change", ["replace", "replace data", "set storage", "drop one layer"])
def test_new_memory_for_a_gradient_leaves_the_buffer_intact(change, habit, optimizer_on, num_workers):
    check(change=CHANGES[change], habit=habit, optimizer_on=optimizer_on, num_workers=num_workers)


@pytest.mark.parametrize("change", CLEARS)
def test_clearing_discards_the_token_count_too(change):
    check(change=CLEARS[change], habit="ignored targets")


@pytest.mark.parametrize("change", ["set to None", "zero in place", "scale", "read"])
def test_compiled_functions_see_the_gradient(change):
    """Dynamo does not support ranks as threads. Micro-batches give a single worker a weighted gradient too."""
    torch.compiler.reset()
    check(change=CHANGES[change], habit="compiled", num_workers=1)


def test_a_gradient_is_cleared_after_a_break_from_micro_batches():
    check(change=nn.Module.zero_grad, habit="leaves micro-batches")


def test_reading_keeps_the_bits():
    read, unread = (run(partial(train, change=change)) for change in (CHANGES["read"], id))
    torch.testing.assert_close(read, unread, rtol=0, atol=0)


def test_a_saved_gradient_keeps_its_values():
    def worker(job):
        model = copy.deepcopy(MODEL)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        with optimizer.no_sync():
            model(DATA[job.worker_index][0]).mean().backward()
        saved = [param.grad.detach() for param in model.parameters()]
        optimizer.zero_grad()
        model(DATA[9][0]).mean().backward()
        optimizer.step()
        return [gradient.clone() for gradient in saved]

    for index, saved in enumerate(run(worker)):
        expected = torch.autograd.grad(MODEL(DATA[index][0]).mean(), list(MODEL.parameters()))
        torch.testing.assert_close(saved, list(expected))


def one_weight(job, **options):
    model = nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False)
    return model.weight, ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, job, **options)


def weigh_two_passes(job, weights):
    param, optimizer = one_weight(job)
    with optimizer.no_sync():
        for slope, weight in zip((4, 8), weights, strict=True):
            if weight:
                optimizer.set_batch_weight(weight)
            (slope * param).mean().backward()
    optimizer.step()
    return param.item()


def test_batch_weights_count_without_a_reducing_pass():
    assert run(partial(weigh_two_passes, weights=(30, 10))) == pytest.approx([-(4 * 30 + 8 * 10) / 40] * 3)


@pytest.mark.parametrize("weights", [(30, None), (None, 10)])
def test_a_weight_for_only_some_passes_is_refused(weights):
    with pytest.raises(DataError, match="some of its backward passes only"):
        run(partial(weigh_two_passes, weights=weights))


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_backward_pass_adds_to_a_reduced_sum(mode):
    def worker(job):
        param, _optimizer = one_weight(job, loss="sum")
        param.sum().backward()
        (2 * param).sum().backward()
        return param.grad.item()

    assert run(worker, mode=mode) == pytest.approx([3 * (1 + 2)] * 3)


def test_a_debugger_on_one_worker_may_read_every_attribute_of_the_optimizer():
    def worker(job):
        param, optimizer = one_weight(job)
        with optimizer.no_sync():
            param.mean().backward()
        if job.is_first:
            assert inspect.getmembers(optimizer)
        job.barrier()
        (2 * param).mean().backward()
        optimizer.step()
        return param.item()

    assert run(worker) == pytest.approx([-3] * 3)


@pytest.mark.parametrize("unscales", [False, True])
def test_all_workers_skip_a_step_that_overflows_on_one(unscales):
    def worker(job):
        param, optimizer = one_weight(job)
        scaler = torch.amp.GradScaler("cpu")
        for slope in (1.0 if job.worker_index else torch.inf, 2.0):
            optimizer.zero_grad()
            with optimizer.no_sync():
                scaler.scale((slope * param).mean()).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        return param.item()

    assert run(worker) == pytest.approx([-2] * 3)
