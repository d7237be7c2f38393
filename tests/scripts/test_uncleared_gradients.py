"""A gradient that a script leaves in ``p.grad`` after its step outlasts skipped batches, as in one process."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from beside_pytorch import PLACES, batches, check, loader_of, make_model, run, weights, wrap
from ranks import run_ranks

from hpcps.core.config import RunConfig

pytestmark = pytest.mark.slow


def backward(loss, params):
    loss.backward()


def decayed_backward(loss, params):
    for param in params:
        param.grad = None if param.grad is None else param.grad * 0.5
    loss.backward()


def moving_sum(loss, params):
    for param, gradient in zip(params, torch.autograd.grad(loss, params), strict=True):
        param.grad = gradient if param.grad is None else 0.9 * param.grad + gradient


def halve(model):
    for param in model.parameters():
        param.grad = None if param.grad is None else param.grad / 2


def halve_in_place(model):
    for param in model.parameters():
        if param.grad is not None:
            param.grad.div_(2)


def zero_in_place(model):
    model.zero_grad(set_to_none=False)


def loss_of(model, x, y):
    return (model(x) - y).square().mean()


def train(job, *, compute, skips, before=None, clip=None, after=None):
    model = make_model()
    params = list(model.parameters())
    optimizer = wrap(torch.optim.SGD(params, lr=0.02), model, job)
    for index, (x, y) in enumerate(batches(job)):
        if skips(job, index):
            continue
        if before:
            before(model)
        compute(loss_of(model, x, y), params)
        if clip:
            clip(model)
        optimizer.step()
        if after:
            after(model)
    if job:
        job.finish()
    return weights(model)


def all_skip(job, index):
    return index in (2, 4, 5, 6)


@pytest.mark.parametrize("compute", [backward, decayed_backward])
@pytest.mark.parametrize("place", PLACES)
def test_an_uncleared_gradient_outlasts_batches_that_all_skip(compute, place):
    check(partial(train, compute=compute, skips=all_skip), optimizer_on=place)


@pytest.mark.parametrize("compute", [backward, moving_sum])
@pytest.mark.parametrize("settings", [{}, {"optimizer_on": "servers"}, {"sync_mode": "async"}])
def test_it_does_so_with_one_worker(compute, settings):
    script = partial(train, compute=compute, skips=all_skip)
    (found,) = run_ranks(script, num_workers=1, config=RunConfig(**settings)).results
    torch.testing.assert_close(found, script(None))


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize("place", PLACES)
def test_it_outlasts_an_evaluation_on_a_training_loader_as_the_same_tensor(mode, place):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        loader = loader_of(job)
        seen = []
        for _ in job.epochs(2) if job else range(2):
            for x, y in loader:
                loss_of(model, x, y).backward()
                optimizer.step()
            before = [param.grad for param in model.parameters()]
            with mode():
                for x, _ in loader:
                    model(x)
            assert all(param.grad is gradient for param, gradient in zip(model.parameters(), before, strict=True))
            seen += [gradient.clone() for gradient in before]
        return weights(model) + seen

    check(script, optimizer_on=place)


@pytest.mark.parametrize("moment", ["before", "clip", "after"])
@pytest.mark.parametrize("change", [halve, halve_in_place])
@pytest.mark.parametrize("place", PLACES)
def test_a_changed_gradient_outlasts_batches_that_all_skip(moment, change, place):
    check(partial(train, compute=backward, skips=all_skip, **{moment: change}), optimizer_on=place)


@pytest.mark.parametrize("moment", ["before", "clip", "after"])
@pytest.mark.parametrize("clear", [torch.nn.Module.zero_grad, zero_in_place])
@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_clear_the_gradient_at_any_moment(moment, clear, place):
    changes = {"clip": halve_in_place, moment: clear}
    check(partial(train, compute=backward, skips=all_skip, **changes), optimizer_on=place)


@pytest.mark.parametrize("view", [lambda grad: grad.numpy(), lambda grad: grad.data, lambda grad: grad])
def test_a_gradient_that_the_script_keeps_after_a_skipped_batch_keeps_its_values(view):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        kept = []
        for index, (x, y) in enumerate(batches(job, 1)):
            if index == 2:
                continue
            optimizer.zero_grad()
            loss_of(model, x, y).backward()
            optimizer.step()
            kept += [view(model[2].weight.grad)] if index in (1, 3) else []
        assert all(type(each) in (torch.Tensor, np.ndarray) for each in kept)
        return torch.as_tensor(kept[0]).clone()

    torch.testing.assert_close(run(script)[0], script(None))


@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_clear_the_gradient_after_it_has_fetched_the_next_batch(place):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        has_stepped = False
        for index, (x, y) in enumerate(batches(job)):
            if has_stepped:
                optimizer.zero_grad()
            has_stepped = not all_skip(job, index)
            if has_stepped:
                loss_of(model, x, y).backward()
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


def test_a_backward_pass_may_add_to_gradients_that_each_worker_has_assigned():
    def twice(loss, params):
        for param, gradient in zip(params, torch.autograd.grad(loss, params, retain_graph=True), strict=True):
            param.grad = gradient
        loss.backward()

    script = partial(train, skips=all_skip, before=torch.nn.Module.zero_grad)
    expected = run(partial(script, compute=lambda loss, params: (2 * loss).backward()))
    torch.testing.assert_close(run(partial(script, compute=twice)), expected)


def test_a_gradient_that_is_replaced_before_a_late_step_outlasts_a_skipped_batch():
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        for index, (x, y) in enumerate(batches(job, 1)):
            if index in (1, 4):
                halve(model)
                optimizer.step()
            elif index != 2:
                loss_of(model, x, y).backward()
        return weights(model)

    check(script)


def test_a_sparse_gradient_stays_sparse():
    def script(job):
        table = make_model(sparse=True)[0]
        optimizer = wrap(torch.optim.SparseAdam(table.parameters(), lr=0.1), table, job)
        for index, (x, _) in enumerate(batches(job)):
            if not all_skip(job, index):
                table(torch.full_like(x, index)).square().mean().backward()
                optimizer.step()
        return weights(table)

    check(script)
