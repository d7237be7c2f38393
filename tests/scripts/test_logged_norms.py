"""Scripts that assign their gradients, and in which one worker clips only to log the norm."""

from __future__ import annotations

import pytest
import torch
from assigning import copy_into, copy_into_data, replace
from beside_pytorch import PLACES, batches, check, loader_of, make_model, run, weights, wrap
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from hpcps.errors import DataError


def log_on_last(params, job):
    if job is None or job.worker_index == 2:
        clip_grad_norm_(params, torch.inf)


OLD_CLIPS = {
    "measured": lambda params, job: clip_grad_norm_(params, torch.inf),
    "measured by another worker": log_on_last,
    "by norm": lambda params, job: clip_grad_norm_(params, 1e-3),
    "by value": lambda params, job: clip_grad_value_(params, 1e-3),
}


def clip_by_optimizer(optimizer, params, job):
    return optimizer.clip_grad_norm_(0.1) if job else clip_grad_norm_(params, 0.1)


NEW_CLIPS = {
    "not clipped": lambda optimizer, params, job: None,
    "by torch": lambda optimizer, params, job: clip_grad_norm_(params, 0.1),
    "by the optimizer": clip_by_optimizer,
}


@pytest.mark.parametrize("old_clip", OLD_CLIPS)
@pytest.mark.parametrize("when", ["after the step", "before the write"])
@pytest.mark.parametrize("new_clip", NEW_CLIPS)
@pytest.mark.parametrize("place", PLACES)
def test_all_workers_may_clip_the_old_gradient(old_clip, when, new_clip, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for index, (x, y) in enumerate(batches(job, 1)):
            if when == "before the write" and index:
                OLD_CLIPS[old_clip](params, job)
            copy_into_data((model(x) - y).square().mean(), params)
            if job is None or job.is_first:
                clip_grad_norm_(params, torch.inf)
            NEW_CLIPS[new_clip](optimizer, params, job)
            optimizer.step()
            if when == "after the step":
                OLD_CLIPS[old_clip](params, job)
        return weights(model)

    check(script, optimizer_on=place)


def by_hand(local_gradients, *, old_clip, new_clip):
    """Two steps without a loader or autograd. The clips get the parameter, and whether this is the first worker."""

    def script(job):
        model = torch.nn.ParameterList([torch.zeros(1, dtype=torch.float64)])
        (param,) = model
        optimizer = wrap(torch.optim.SGD([param], lr=0.1), model, job, loss="mean")
        is_first = job is None or job.is_first
        param.grad = torch.ones_like(param)
        optimizer.step()
        old_clip(param, is_first)
        param.grad.data.fill_(local_gradients[job.worker_index] if job else sum(local_gradients) / 3)
        new_clip(param, is_first)
        optimizer.step()
        return weights(model)

    return script


def log_on_first(param, is_first):
    if is_first:
        clip_grad_norm_(param, torch.inf)


def clip_on_all(param, is_first):
    clip_grad_norm_(param, 0.5)


def clip_and_add_noise(param, is_first):
    clip_grad_norm_(param, 2.0)
    param.grad.data.add_(0.125)


def normalize(param, is_first):
    norm = clip_grad_norm_(param, torch.inf)
    param.grad.div_(norm + 1)


def normalize_data(param, is_first):
    norm = clip_grad_norm_(param, torch.inf)
    param.grad.data.div_(norm + 1)


@pytest.mark.parametrize("place", PLACES)
def test_that_needs_no_loader(place):
    check(by_hand([4.0, 3.0, 2.0], old_clip=clip_on_all, new_clip=log_on_first), optimizer_on=place)


@pytest.mark.parametrize(
    ("old_clip", "new_clip"),
    [
        (log_on_first, clip_on_all),
        (log_on_first, clip_and_add_noise),
        (log_on_first, normalize),
        (log_on_first, normalize_data),
        (lambda param, is_first: None, normalize_data),
    ],
)
@pytest.mark.parametrize("place", PLACES)
def test_a_write_that_changes_no_value_is_still_refused(old_clip, new_clip, place):
    """All workers but the first write the old gradient's value again."""
    with pytest.raises(DataError, match="write p.grad = gradient|clip on all workers"):
        run(by_hand([7.0, 1.0, 1.0], old_clip=old_clip, new_clip=new_clip), optimizer_on=place)


def test_it_is_refused_if_only_the_local_gradients_exceed_the_bounds():
    def clip_and_clamp(param, is_first):
        clip_grad_norm_(param, 0.8)
        param.grad.data.clamp_(-0.5, 0.5)

    with pytest.raises(DataError, match="write p.grad = gradient"):
        run(by_hand([-2.0, 1.0, 1.0], old_clip=log_on_first, new_clip=clip_and_clamp))


def scaled_after_logging(compute, new_clip, *, all_log=False, steps=range(5), batches=lambda job: batches(job, 1)):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for index, (x, y) in enumerate(batches(job)):
            compute((model(x) - y).square().mean(), params)
            if index in steps and (all_log or job is None or job.is_first):
                clip_grad_norm_(params, torch.inf)
            for param in params:
                param.grad.data.div_(2)
            NEW_CLIPS[new_clip](optimizer, params, job)
            optimizer.step()
        return weights(model)

    return script


@pytest.mark.parametrize("compute", [replace, copy_into, copy_into_data])
@pytest.mark.parametrize("new_clip", NEW_CLIPS)
@pytest.mark.parametrize("place", PLACES)
def test_scaling_is_refused_after_only_one_worker_has_logged(compute, new_clip, place):
    check(scaled_after_logging(compute, new_clip, all_log=True), optimizer_on=place)
    with pytest.raises(DataError, match="clip on all workers"):
        run(scaled_after_logging(compute, new_clip), optimizer_on=place)


@pytest.mark.parametrize("batches", [lambda job: batches(job, 1), loader_of], ids=["finish", "no finish"])
@pytest.mark.parametrize("place", PLACES)
def test_that_includes_the_last_step(batches, place):
    with pytest.raises(DataError, match="clip on all workers"):
        run(scaled_after_logging(replace, "by torch", steps=[4], batches=batches), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_one_worker_may_log_between_changes_once_all_have_clipped(place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for x, y in batches(job, 1):
            replace((model(x) - y).square().mean(), params)
            clip_grad_norm_(params, 0.1)
            for param in params:
                param.grad.div_(2)
                log_on_last([param], job)
            optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)
