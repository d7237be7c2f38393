"""``average_gradients`` makes changes to an assigned gradient act as in one process. A step without it is refused."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from assigning import OVERWRITING, copy_into, copy_into_data, replace
from beside_pytorch import DATA, PLACES, batches, check, make_model, run, weights, wrap
from ranks import run_ranks
from torch.nn.utils import clip_grad_norm_

from hpcps.core.config import RunConfig
from hpcps.errors import DataError

pytestmark = pytest.mark.slow

REMEDY = r"call optimizer\.average_gradients\(\) on all workers"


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
    "torch clips": [lambda optimizer, params, job: clip_grad_norm_(params, 0.1)],
    "the optimizer clips": [clamp, clip_by_optimizer],
}


@pytest.mark.parametrize("compute", [*OVERWRITING, copy_into_data, backward])
@pytest.mark.parametrize("place", PLACES)
def test_later_changes_act_as_in_one_process(compute, place):
    check(script_of(compute, average, log_on(0), clamp, clip_by_optimizer), optimizer_on=place)


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("place", PLACES)
def test_that_includes_a_gradient_from_no_sync(changes, place):
    check(script_of(backward, average, *changes, syncs=False), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_a_second_call_changes_nothing_and_a_summed_loss_is_summed(place):
    check(script_of(replace, average, clamp, average, loss="sum"), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_each_of_two_optimizers_may_call_it(place):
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


@pytest.mark.parametrize("changes", [[], *CHANGES.values()], ids=["nothing", *CHANGES])
@pytest.mark.parametrize("place", PLACES)
def test_a_step_without_the_call_is_refused_before_any_update(changes, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        replace(loss_of(model, *DATA[job.worker_index :: 3]), params)
        with pytest.raises(DataError, match=REMEDY):
            [action(optimizer, params, job) for action in changes], optimizer.step()
        return weights(model)

    torch.testing.assert_close(run(script, optimizer_on=place), [weights(make_model())] * 3, rtol=0, atol=0)


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_so_is_one_with_a_changed_gradient_from_no_sync(changes):
    with pytest.raises(DataError, match=REMEDY):
        run(script_of(backward, *changes, syncs=False))


def loss_of(model, x, y):
    return (model(x) - y).square().mean()


def script_with(body, **options):
    """``body`` gets the optimizer, the parameters, the job, and a function that computes the batch's loss."""

    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, **{"loss": "mean", **options})
        for x, y in batches(job, 1):
            optimizer.zero_grad()
            body(optimizer, params, job, partial(loss_of, model, x, y))
            optimizer.step()
        return weights(model)

    return script


@pytest.mark.parametrize("compute", [replace, copy_into, copy_into_data])
def test_a_call_does_not_cover_the_next_step(compute):
    started = set()

    def average_once(optimizer, params, job):
        if job.worker_index not in started:
            started.add(job.worker_index)
            optimizer.average_gradients()

    with pytest.raises(DataError, match=REMEDY):
        run(script_of(compute, average_once))


def assign_after_zero_grad(optimizer, params, job, loss):
    replace(loss(), params)
    average(optimizer, params, job)
    optimizer.zero_grad()
    replace(loss(), params)


def assign_beside_backward(optimizer, params, job, loss):
    loss().backward(inputs=params[2:])
    replace(loss(), params[:2])


def assign_after_backward(optimizer, params, job, loss):
    loss().backward()
    replace(2 * loss(), params)


def add_after_backward(optimizer, params, job, loss):
    loss().backward()
    for param, gradient in zip(params, torch.autograd.grad(loss(), params), strict=True):
        param.grad.data.add_(gradient)


@pytest.mark.parametrize("body", [assign_after_zero_grad, assign_beside_backward])
def test_an_earlier_average_does_not_cover_a_gradient_that_was_missing(body):
    with pytest.raises(DataError, match=REMEDY):
        run(script_with(body))


@pytest.mark.parametrize("body", [assign_beside_backward, assign_after_backward, add_after_backward])
@pytest.mark.parametrize("place", PLACES)
def test_the_call_averages_what_the_script_has_written_after_a_backward_pass(body, place):
    def averaged(optimizer, params, job, loss):
        body(optimizer, params, job, loss)
        average(optimizer, params, job)
        clamp(optimizer, params, job)

    check(script_with(averaged), optimizer_on=place)


def test_it_adds_missing_gradients_to_a_sum_but_refuses_replaced_ones():
    def summed(body, optimizer, params, job, loss):
        body(optimizer, params, job, lambda: loss() * len(loss.args[1]) / 12)
        average(optimizer, params, job)

    check(script_with(partial(summed, assign_beside_backward), loss="sum"))
    with pytest.raises(DataError, match="already the group's sum; change it in place"):
        run(script_with(partial(summed, assign_after_backward), loss="sum"))


@pytest.mark.parametrize("place", PLACES)
def test_a_change_may_replace_the_averaged_tensors(place):
    def clamp_by_replacing(optimizer, params, job):
        for param in params:
            param.grad = param.grad.clamp(-0.05, 0.05)

    check(script_of(replace, average, clamp_by_replacing), optimizer_on=place)
    check(script_of(backward, clamp_by_replacing, log_on(0), clip_by_optimizer), optimizer_on=place)


def test_a_step_with_zeroed_gradients_needs_no_call():
    def body(optimizer, params, job, loss):
        loss().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)

    check(script_with(body))


def in_turn(job, *, compute, averages=(True, True), has_backward=False):
    """Each of two optimizers steps with its own gradient. A backward pass of the first also reaches the second."""
    model = make_model()
    parts = {wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job): part for part in model[1:]}
    for index, (x, y) in enumerate(batches(job, 1)):
        for number, (optimizer, part) in enumerate(parts.items()):
            if has_backward:
                optimizer.zero_grad()
            if has_backward and not number:
                loss_of(model, x, y).backward()
            else:
                compute(loss_of(model, x, y), list(part.parameters()))
                if averages[number] or not index:
                    average(optimizer, None, job)
            clamp(optimizer, part.parameters(), job)
            optimizer.step()
    return weights(model)


@pytest.mark.parametrize(("compute", "has_backward"), [(replace, True), (replace, False), (copy_into_data, False)])
@pytest.mark.parametrize("place", PLACES)
def test_optimizers_that_step_in_turn_each_need_the_call(compute, has_backward, place):
    script = partial(in_turn, compute=compute, has_backward=has_backward)
    check(script, optimizer_on=place)
    with pytest.raises(DataError, match=REMEDY):
        run(partial(script, averages=(True, False)), optimizer_on=place)


@pytest.mark.parametrize("settings", [{}, {"optimizer_on": "servers"}, {"sync_mode": "async"}])
def test_one_worker_needs_no_call(settings):
    for script in (
        script_of(copy_into_data, clamp),
        partial(in_turn, compute=copy_into_data, averages=(False, False)),
        partial(accumulate, combine=torch.Tensor.add_, averages=False),
    ):
        torch.testing.assert_close(
            run_ranks(script, num_workers=1, config=RunConfig(**settings)).results, [script(None)]
        )


def accumulate(job, *, combine, averages=True, clears=False):
    """Step in every third batch; ``combine`` joins an old gradient and a new one."""
    model = make_model()
    params = list(model.parameters())
    optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
    for index, (x, y) in enumerate(batches(job)):
        if clears:
            optimizer.zero_grad()
        gradients = torch.autograd.grad(loss_of(model, x, y), params)
        if combine is None:
            torch.autograd.backward(params, gradients)
        for param, gradient in zip(params, gradients, strict=True) if combine else ():
            param.grad = gradient if param.grad is None else combine(param.grad, gradient)
        if index % 3 == 2:
            if averages:
                average(optimizer, params, job)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return weights(model)


@pytest.mark.parametrize("combine", [torch.add, torch.Tensor.add_])
def test_accumulating_by_assignment_is_refused(combine):
    with pytest.raises(DataError, match=r"zero_grad\(\) before the assignment, or .*backward\(params, grads\)"):
        run(partial(accumulate, combine=combine))


@pytest.mark.parametrize("place", PLACES)
def test_the_remedies_of_that_error_give_the_result_of_one_process(place):
    check(partial(accumulate, combine=None), optimizer_on=place)
    check(partial(accumulate, combine=torch.add, clears=True), optimizer_on=place)
