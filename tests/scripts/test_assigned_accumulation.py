"""A gradient that a script assigns in a batch without a step can be discarded, but is never lost unnoticed."""

from __future__ import annotations

from functools import partial

import beside_pytorch
import pytest
import torch
from beside_pytorch import PLACES, batches, check, make_model, weights, wrap
from ranks import run_ranks

from hpcps.core.config import RunConfig
from hpcps.errors import DataError

pytestmark = pytest.mark.slow

CLEAR = {
    "to None": lambda model, optimizer: optimizer.zero_grad(),
    "in place": lambda model, optimizer: model.zero_grad(set_to_none=False),
    "foreach": lambda model, optimizer: optimizer.zero_grad(set_to_none=False),
    "data": lambda model, optimizer: [p.grad.data.zero_() for p in model.parameters() if p.grad is not None],
}


def set_data(old, new):
    old.data = new
    return old.clone()


def train(job, *, combine, before=None, after=None, first_step=2):
    """Step in every third batch; ``combine`` joins an old gradient and a new one."""
    model = make_model()
    params = list(model.parameters())
    optimizer = wrap(torch.optim.SGD(params, lr=0.1, foreach=True), model, job)
    for index, (x, y) in enumerate(batches(job)):
        if before:
            before(model, optimizer)
        gradients = torch.autograd.grad((model(x) - y).square().mean(), params)
        if combine is None:
            torch.autograd.backward(params, gradients)
        for param, gradient in zip(params, gradients, strict=True) if combine else ():
            param.grad = gradient if param.grad is None else combine(param.grad, gradient)
        if index % 3 == first_step:
            optimizer.step()
            if after:
                after(model, optimizer)
    if job:
        job.finish()
    return weights(model.float())


def add_to_data(old, new):
    old.data.add_(new)
    return old


@pytest.mark.parametrize("combine", [torch.add, torch.Tensor.add_, add_to_data])
@pytest.mark.parametrize("clear", ["to None", "in place", "data"])
@pytest.mark.parametrize("first_step", [0, 2])
@pytest.mark.parametrize("place", PLACES)
def test_accumulating_by_assignment_is_refused(combine, clear, first_step, place):
    with pytest.raises(DataError, match=r"torch.autograd.backward\(params, grads\)"):
        check(partial(train, combine=combine, after=CLEAR[clear], first_step=first_step), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_the_remedy_gives_the_result_of_one_process(place):
    check(partial(train, combine=None, after=CLEAR["to None"]), optimizer_on=place)


@pytest.mark.parametrize("clear", CLEAR)
@pytest.mark.parametrize("place", PLACES)
def test_the_gradient_of_a_skipped_batch_can_be_cleared(clear, place):
    check(partial(train, combine=torch.add, before=CLEAR[clear]), optimizer_on=place)


@pytest.mark.parametrize("combine", [lambda old, new: new, torch.Tensor.copy_, set_data])
@pytest.mark.parametrize("place", PLACES)
def test_the_gradient_of_a_skipped_batch_can_be_overwritten(combine, place):
    check(partial(train, combine=combine), optimizer_on=place)


def test_a_step_with_the_gradient_of_a_skipped_batch_is_refused():
    with pytest.raises(DataError, match="assigned in an earlier batch"):
        check(partial(train, combine=lambda old, new: old))


@pytest.mark.parametrize("place", PLACES)
def test_two_optimizers_overwrite_their_gradients_in_turn_after_a_skipped_batch(place):
    def script(job):
        model = make_model()
        optimizers = {part: wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in model[1:]}
        for index, (x, y) in enumerate(batches(job)):
            for part, optimizer in optimizers.items() if index % 3 else ():
                for param in part.parameters():
                    (param.grad,) = torch.autograd.grad((model(x) - y).square().mean(), param)
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize(("has_backward", "in_inference_mode"), [(True, False), (True, True), (False, False)])
@pytest.mark.parametrize("place", PLACES)
def test_a_script_can_log_its_applied_gradients_after_a_skipped_batch(has_backward, in_inference_mode, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        for index, (x, y) in enumerate(batches(job)):
            assert all(param.grad is None or param.grad.norm().isfinite() for param in params)
            if index % 3 == 2:
                continue
            optimizer.zero_grad()
            loss = (model(x) - y).square().mean()
            if has_backward:
                loss.backward()
            gradients = [param.grad for param in params] if has_backward else torch.autograd.grad(loss, params)
            for param, gradient in zip(params, gradients, strict=True):
                with torch.inference_mode(in_inference_mode):
                    param.grad = gradient / 2
            optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize(
    "settings",
    [{}, {"optimizer_on": "servers"}, {"sync_mode": "async"}, {"sync_mode": "hybrid", "sync_group_size": 1}],
)
def test_a_script_that_assigns_nothing_computes_no_norms(settings, num_workers, monkeypatch):
    def script(job):
        model = make_model()
        beside_pytorch.train(job, model, wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job))

    recorded = []
    monkeypatch.setattr("hpcps.torch.step.assigned_gradients.GradientRecord", recorded.append)
    monkeypatch.setattr("hpcps.torch.step.missed_writes.GradientRecord", recorded.append)
    monkeypatch.setattr("hpcps.torch.step.reduction_point.partial_norms", recorded.append)
    run_ranks(script, num_workers=num_workers, config=RunConfig(**settings))
    assert not recorded
