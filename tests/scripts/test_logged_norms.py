"""Scripts that assign their gradients, and in which one worker clips only to log the norm."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from assigning import copy_into, copy_into_data, replace
from beside_pytorch import PLACES, batches, check, loader_of, make_model, run, weights, wrap
from ranks import run_ranks
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from hpcps.core.config import RunConfig
from hpcps.errors import DataError


def log_on(worker):
    return lambda params, index: index in (worker, None) and clip_grad_norm_(params, torch.inf)


def log_on_last(params, job):
    log_on(2)(params, job.worker_index if job else None)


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
    ("old_clip", "new_clip", "remedy"),
    [
        (log_on_first, clip_on_all, "write p.grad = gradient"),
        (log_on_first, clip_and_add_noise, "clip on all workers"),
        (log_on_first, normalize, "write p.grad = gradient"),
        (log_on_first, normalize_data, "clip on all workers"),
        (lambda param, is_first: None, normalize_data, "clip on all workers"),
    ],
)
@pytest.mark.parametrize("place", PLACES)
def test_a_write_that_changes_no_value_is_still_refused(old_clip, new_clip, remedy, place):
    """All workers but the first write the old gradient's value again."""
    with pytest.raises(DataError, match=remedy):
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


def in_order(*actions, compute=replace):
    """Between the gradient and the step, each action gets the parameters and the worker's index, or None.

    With ``compute=None``, a backward pass under ``no_sync`` gives the gradient.
    """

    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for x, y in batches(job, 1):
            if compute is None:
                optimizer.zero_grad()
                with optimizer.no_sync() if job else nullcontext():
                    (model(x) - y).square().mean().backward()
            else:
                compute((model(x) - y).square().mean(), params)
            for action in actions:
                action(params, job.worker_index if job else None)
            optimizer.step()
        return weights(model)

    return script


def log_each_on_first(params, index):
    for param in params:
        log_on(0)(param, index)


def clip(params, index):
    clip_grad_norm_(params, 0.1)


def halve(view, part=slice(None)):
    return lambda params, index: [view(param.grad).div_(2) for param in params[part]]


def add_noise(view):
    def action(params, index):
        generator = torch.Generator().manual_seed(index or 0)
        for param in params:
            view(param.grad).add_(torch.randn(param.shape, generator=generator), alpha=0.01)

    return action


VIEWS = {"grad": lambda gradient: gradient, "data": lambda gradient: gradient.data}


def run_on(num_workers, script, **settings):
    return run_ranks(script, num_workers=num_workers, config=RunConfig(**settings), timeout_s=20).results


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("logs", [[], [log_on(0)], [log_on(2)], [log_each_on_first]], ids=["no", "0", "2", "each"])
def test_the_workers_may_add_their_own_noise_once_all_have_clipped(view, logs, caplog):
    script = in_order(clip, add_noise(view), *logs)
    torch.testing.assert_close(run_on(3, script, optimizer_on="servers"), [script(None)] * 3)
    assert caplog.text.count("draw any noise from the same seed") == 3


def test_they_may_change_it_again_after_one_has_logged():
    script = in_order(clip, add_noise(VIEWS["grad"]), log_on(1), halve(VIEWS["grad"]))
    torch.testing.assert_close(run_on(3, script, optimizer_on="servers"), [script(None)] * 3)


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("place", PLACES)
def test_equal_changes_and_clips_get_only_the_warning_of_every_assigned_gradient(view, place, caplog):
    check(in_order(clip, halve(view), clip), optimizer_on=place)
    (warning,) = {each for each in caplog.messages if "p.grad" in each}
    assert "optimizer.average_gradients()" in warning


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("place", PLACES)
def test_scaling_is_refused_if_each_of_two_workers_logs_at_its_own_point(view, place):
    with pytest.raises(DataError, match="clip on all workers"):
        run_on(2, in_order(log_on(0), halve(view), log_on(1)), optimizer_on=place)


@pytest.mark.parametrize("first", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("second", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("part", [slice(None), slice(1, None)], ids=["the same", "another"])
def test_a_second_change_does_not_hide_the_first(first, second, part):
    with pytest.raises(DataError, match="clip on all workers"):
        run(in_order(log_on(0), halve(first, slice(1)), clip, halve(second, part)))


def test_one_worker_may_log_gradients_that_are_views_of_one_tensor():
    def assign_views(loss, params):
        flat = torch.cat([each.flatten() for each in torch.autograd.grad(loss, params)])
        for param, part in zip(params, flat.split([each.numel() for each in params]), strict=True):
            param.grad = part.view_as(param)

    script = in_order(clip, add_noise(VIEWS["data"]), log_each_on_first, compute=assign_views)
    torch.testing.assert_close(run_on(3, script, optimizer_on="servers"), [script(None)] * 3)


@pytest.mark.parametrize("view", VIEWS.values(), ids=VIEWS)
@pytest.mark.parametrize("place", PLACES)
def test_a_clamp_acts_on_the_gradients_that_are_still_local_and_gets_a_warning(view, place, caplog):
    """No worker can see that the bound, which the average stays within, has changed a local gradient."""

    def log_and_clamp(param, is_first):
        log_on_first(param, is_first)
        view(param.grad).clamp_(-2, 2)

    results = run(by_hand([3.0, 4.0, -5.0], old_clip=lambda *_: None, new_clip=log_and_clamp), optimizer_on=place)
    expected = by_hand([3.0, 2.0, -2.0], old_clip=lambda *_: None, new_clip=lambda *_: None)(None)
    torch.testing.assert_close(results, [expected] * 3)
    assert caplog.text.count("clip on all workers") == 3


@pytest.mark.parametrize("mode", ["hybrid", "async"])
def test_the_last_step_of_several_groups_is_checked_without_finish(mode):
    def script_with(*actions):
        def script(job):
            model = make_model()
            params = list(model.parameters())
            optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
            replace(model(torch.arange(4)).square().mean(), params)
            for action in actions:
                action(params, job.worker_index)
            optimizer.step()

        return script

    settings = {"sync_mode": mode, "sync_group_size": 2}
    run_on(4, script_with(log_on(0)), **settings)
    with pytest.raises(DataError, match="clip on all workers"):
        run_on(4, script_with(log_on(0), halve(VIEWS["grad"])), **settings)


def test_a_change_of_all_gradients_does_not_hide_that_of_a_tiny_one():
    def script(job):
        model = torch.nn.ParameterList([torch.zeros(10_000), torch.zeros(1)])
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="mean")
        for param in model:
            param.grad = torch.ones_like(param)
        log_on(0)(list(model), job.worker_index)
        model[1].grad.data.mul_(100)
        clip(list(model), job.worker_index)
        halve(VIEWS["data"])(list(model), job.worker_index)
        optimizer.step()

    with pytest.raises(DataError, match="clip on all workers"):
        run_on(3, script)


def test_a_replaced_gradient_counts_as_one_change():
    def halve_by_replacing(params, index):
        params[0].grad = params[0].grad / 2

    def add_noise_by_replacing(params, index):
        generator = torch.Generator().manual_seed(index or 0)
        for param in params:
            param.grad = param.grad + torch.randn(param.shape, generator=generator) / 100

    script = in_order(clip, log_on(0), add_noise_by_replacing, compute=None)
    torch.testing.assert_close(run_on(3, script, optimizer_on="servers"), [script(None)] * 3)
    with pytest.raises(DataError, match="clip on all workers"):
        run(in_order(log_on(0), halve_by_replacing, halve(VIEWS["grad"], slice(1, 4)), compute=None))
