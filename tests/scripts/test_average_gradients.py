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
    assert caplog.text.count(REMEDY) == 1


def test_so_does_one_that_makes_the_call_only_in_its_first_step(caplog):
    started = set()

    def average_once(optimizer, params, job):
        if job.worker_index not in started:
            started.add(job.worker_index)
            optimizer.average_gradients()

    run(script_of(replace, average_once, clamp))
    assert caplog.text.count(REMEDY) == 1


def test_so_does_one_in_which_torch_clips_a_gradient_from_no_sync(caplog):
    run(by_hand(*CHANGES["each logs at its own point"], syncs=False))
    assert caplog.text.count(REMEDY) == 1


@pytest.mark.parametrize(("num_workers", "group_size", "num_warnings"), [(1, 1, 0), (2, 1, 0), (4, 2, 2)])
def test_each_group_of_several_workers_warns_once(num_workers, group_size, num_warnings, caplog):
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
    assert "p.grad" not in caplog.text
