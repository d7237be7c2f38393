"""``average_gradients`` makes changes to an assigned gradient act as in one process. A script without it is warned."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from assigning import OVERWRITING, copy_into_data, replace
from beside_pytorch import PLACES, batches, check, make_model, run, train, weights, wrap
from ranks import run_ranks
from torch.nn.utils import clip_grad_norm_

from hpcps.core.config import RunConfig
from hpcps.errors import DataError

REMEDY = "optimizer.average_gradients()"


def average(optimizer, params, job):
    if job:
        optimizer.average_gradients()


def clamp(optimizer, params, job):
    for param in params:
        param.grad.data.clamp_(-0.05, 0.05)


def log_on(*workers):
    return lambda optimizer, params, job: (
        (not job or job.worker_index in workers) and clip_grad_norm_(params, torch.inf)
    )


def clip_by_optimizer(optimizer, params, job):
    return optimizer.clip_grad_norm_(0.1) if job else clip_grad_norm_(params, 0.1)


def backward(loss, params):
    for param in params:
        param.grad = None
    loss.backward()


def script_of(compute, *actions, syncs=True, loss="mean"):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss=loss)
        for x, y in batches(job, 1):
            with optimizer.no_sync() if job and not syncs else nullcontext():
                compute(getattr((model(x) - y).square(), loss)(), params)
            for action in actions:
                action(optimizer, params, job)
            optimizer.step()
        return weights(model)

    return script


CHANGES = {
    "clamp": [clamp],
    "one logs": [log_on(0), clamp],
    "each logs at its own point": [log_on(0), clamp, log_on(1, 2)],
    "the optimizer clips": [clamp, clip_by_optimizer],
}


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("compute", [*OVERWRITING, copy_into_data, backward])
@pytest.mark.parametrize("place", PLACES)
def test_later_changes_act_as_in_one_process(compute, changes, place, caplog):
    check(script_of(compute, average, *changes), optimizer_on=place)
    assert "p.grad" not in caplog.text


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("place", PLACES)
def test_that_includes_a_gradient_from_no_sync(changes, place, caplog):
    check(script_of(backward, average, *changes, syncs=False), optimizer_on=place)
    assert "p.grad" not in caplog.text


@pytest.mark.parametrize("place", PLACES)
def test_a_second_call_changes_nothing_and_a_summed_loss_is_summed(place):
    check(script_of(replace, average, clamp, average, loss="sum"), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_each_of_two_optimizers_may_call_it(place, caplog):
    def script(job):
        model = make_model()
        parts = [model[0], model[1:]]
        optimizers = [wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job, loss="mean") for part in parts]
        for x, y in batches(job, 1):
            replace((model(x) - y).square().mean(), list(model.parameters()))
            for optimizer, part in zip(optimizers, parts, strict=True):
                average(optimizer, None, job)
                clamp(optimizer, part.parameters(), job)
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)
    assert "p.grad" not in caplog.text


def by_hand(*actions, syncs=True):
    """One step. The bound of `clamp` changes the local gradients of two workers, but not their average."""

    def script(job):
        model = torch.nn.ParameterList([torch.zeros(1, dtype=torch.float64)])
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=1), model, job, loss="mean")
        loss = (model[0] * [0.12, -0.1, -0.1][job.worker_index % 3]).mean()
        with nullcontext() if syncs else optimizer.no_sync():
            (replace if syncs else backward)(loss, list(model))
        for action in actions:
            action(optimizer, list(model), job)
        optimizer.step()

    return script


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("place", PLACES)
def test_a_script_without_the_call_gets_a_warning(changes, place, caplog):
    run(by_hand(*changes), optimizer_on=place)
    assert caplog.text.count(REMEDY) == 3


def test_so_does_one_that_makes_the_call_only_in_its_first_step(caplog):
    started = set()

    def average_once(optimizer, params, job):
        if job.worker_index not in started:
            started.add(job.worker_index)
            optimizer.average_gradients()

    run(script_of(replace, average_once, clamp))
    assert caplog.text.count(REMEDY) == 3


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_so_does_one_that_changes_a_gradient_from_no_sync(changes, caplog):
    run(by_hand(*changes, syncs=False))
    assert REMEDY in caplog.text


def test_so_does_one_that_makes_the_call_on_one_worker(caplog):
    def average_on_first(optimizer, params, job):
        if job.is_first:
            optimizer.average_gradients()

    run(by_hand(average_on_first, clamp), optimizer_on="servers")
    assert caplog.text.count(REMEDY) == 2


def script_with(body):
    """``body`` gets the optimizer, the parameters, the job, and a function that computes the batch's loss."""

    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for x, y in batches(job, 1):
            optimizer.zero_grad()
            body(optimizer, params, job, lambda x=x, y=y: (model(x) - y).square().mean())
            optimizer.step()
        return weights(model)

    return script


@pytest.mark.parametrize("has_gradient", [False, True])
def test_a_call_does_not_cover_the_gradient_after_a_zero_grad(has_gradient, caplog):
    def body(optimizer, params, job, loss):
        if has_gradient:
            replace(loss(), params)
        optimizer.average_gradients()
        optimizer.zero_grad()
        replace(loss(), params)

    run(script_with(body))
    assert caplog.text.count(REMEDY) == 3


def assign_after_backward(optimizer, params, job, loss):
    loss().backward()
    replace(loss(), params)
    optimizer.average_gradients()


def assign_after_the_call(optimizer, params, job, loss):
    replace(loss(), params)
    optimizer.average_gradients()
    replace(loss(), params)


@pytest.mark.parametrize("body", [assign_after_backward, assign_after_the_call])
@pytest.mark.parametrize("place", PLACES)
def test_local_values_over_an_averaged_gradient_are_refused(body, place):
    with pytest.raises(DataError, match="written over an averaged one; call its zero_grad"):
        run(script_with(body), optimizer_on=place)


@pytest.mark.parametrize("view", [lambda each: each, lambda each: each.data], ids=["grad", "data"])
def test_without_the_call_they_get_a_warning_also_if_the_servers_run_the_optimizer(view, caplog):
    def body(optimizer, params, job, loss):
        loss().backward()
        for param, gradient in zip(params, torch.autograd.grad(loss(), params), strict=True):
            view(param.grad).add_(gradient)

    run(script_with(body), optimizer_on="servers")
    assert caplog.text.count("the workers step with different gradients") == 3


@pytest.mark.parametrize("place", PLACES)
def test_a_change_may_replace_the_averaged_tensors(place, caplog):
    def clamp_by_replacing(optimizer, params, job):
        for param in params:
            param.grad = param.grad.clamp(-0.05, 0.05)

    def halve(optimizer, params, job):
        for param in params:
            param.grad.div_(2)

    check(script_of(replace, average, clamp_by_replacing, log_on(0), halve), optimizer_on=place)
    assert "p.grad" not in caplog.text


def test_a_step_with_zeroed_gradients_gets_no_warning(caplog):
    def body(optimizer, params, job, loss):
        loss().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)

    check(script_with(body))
    assert "p.grad" not in caplog.text


@pytest.mark.parametrize(("num_workers", "group_size", "num_warnings"), [(1, 1, 0), (2, 1, 0), (4, 2, 4)])
def test_each_member_of_a_group_of_several_warns_once(num_workers, group_size, num_warnings, caplog):
    config = RunConfig(sync_mode="hybrid", sync_group_size=group_size)
    run_ranks(script_of(replace), num_workers=num_workers, config=config, timeout_s=20)
    assert caplog.text.count(REMEDY) == num_warnings


@pytest.mark.parametrize("place", PLACES)
def test_an_ordinary_loop_gets_no_warning(place, caplog):
    def script(job):
        model = make_model()
        return train(job, model, wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="mean"))

    check(script, optimizer_on=place)
    check(script_of(backward, log_on(0), clamp, clip_by_optimizer), optimizer_on=place)
    check(script_of(backward, log_on(0, 1, 2), clamp, syncs=False), optimizer_on=place)
    assert "p.grad" not in caplog.text
