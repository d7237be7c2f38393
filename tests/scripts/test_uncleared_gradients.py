"""A gradient that a script leaves in ``p.grad`` after its step outlasts skipped batches, as in one process."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
import torch
from assigning import FURTHER_OVERWRITING, OVERWRITING, assigning, replace
from beside_pytorch import DATA, PLACES, batches, check, loader_of, make_model, run, weights, wrap
from ranks import run_ranks

from hpcps.core.config import RunConfig
from hpcps.errors import DataError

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


def sum_in_place(loss, params):
    for param, gradient in zip(params, torch.autograd.grad(loss, params), strict=True):
        param.grad = gradient if param.grad is None else param.grad.add_(gradient)


@assigning
def moving_sum_of_data(param, gradient):
    param.grad.data.mul_(0.9).add_(gradient)


@assigning
def moving_sum_of_arrays(param, gradient):
    param.grad = torch.from_numpy(0.9 * param.grad.numpy() + gradient.numpy())


WAYS = [backward, decayed_backward, moving_sum, sum_in_place]


def halve(model):
    for param in model.parameters():
        param.grad = None if param.grad is None else param.grad / 2


def halve_in_place(model):
    for param in model.parameters():
        if param.grad is not None:
            param.grad.div_(2)


def clip_norm(model):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)


def log_norms(model):
    return [param.grad.norm().item() for param in model.parameters() if param.grad is not None]


def zero_in_place(model):
    model.zero_grad(set_to_none=False)


def alike(x, y, index):
    """Make all samples of a batch equal, so that its mean gradient is the same whichever worker skips it."""
    return torch.full_like(x, index), torch.full_like(y, index / 10)


def loss_of(model, x, y):
    return (model(x) - y).square().mean()


def train(job, *, compute, skips, is_alike=False, before=None, clip=None, after=None):
    model = make_model()
    params = list(model.parameters())
    optimizer = wrap(torch.optim.SGD(params, lr=0.02), model, job)
    for index, (x, y) in enumerate(batches(job)):
        if skips(job, index):
            continue
        if before:
            before(model)
        compute(loss_of(model, *alike(x, y, index)) if is_alike else loss_of(model, x, y), params)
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


def first_skipped(job, index):
    return job is not None and job.worker_index == 1 and index == 0


def skipped_in_turn(job, index):
    """The second batch is computed only by the worker that has skipped the first."""
    return job is not None and index == int(job.worker_index != 1)


def some_skip(job, index):
    skipping = {1: [1], 3: [0], 4: [1, 2], 6: [2], 9: [0]}
    return index == 7 or (job is not None and job.worker_index in skipping.get(index, ()))


@pytest.mark.parametrize("compute", WAYS)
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


@pytest.mark.parametrize("place", PLACES)
def test_the_second_of_two_optimizers_overwrites_its_gradient_after_a_skipped_batch(place):
    def script(job):
        model = make_model()
        optimizers = {part: wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in model[1:]}
        for index, (x, y) in enumerate(batches(job)):
            if index % 3 == 0:
                model.zero_grad()
                loss_of(model, x, y).backward()
                for optimizer in optimizers.values():
                    optimizer.step()
            elif index % 3 == 2:
                for param in model[2].parameters():
                    param.grad.copy_(*torch.autograd.grad(loss_of(model, x, y), param))
                optimizers[model[2]].step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("compute", WAYS)
@pytest.mark.parametrize("place", PLACES)
def test_a_worker_that_skips_alone_continues_with_the_gradient_of_the_others(compute, place):
    check(partial(train, compute=compute, skips=some_skip, is_alike=True), optimizer_on=place)


@pytest.mark.parametrize("moment", ["before", "clip", "after"])
@pytest.mark.parametrize("change", [halve, halve_in_place])
@pytest.mark.parametrize("place", PLACES)
def test_a_changed_gradient_outlasts_batches_that_all_skip(moment, change, place):
    check(partial(train, compute=backward, skips=all_skip, **{moment: change}), optimizer_on=place)


@pytest.mark.parametrize("skips", [all_skip, some_skip, first_skipped])
@pytest.mark.parametrize("moment", ["before", "clip", "after"])
@pytest.mark.parametrize("clear", [torch.nn.Module.zero_grad, zero_in_place])
@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_clear_the_gradient_at_any_moment(skips, moment, clear, place):
    changes = {"clip": halve_in_place, moment: clear}
    check(partial(train, compute=backward, skips=skips, is_alike=True, **changes), optimizer_on=place)


@pytest.mark.parametrize(
    "options",
    [
        {"skips": first_skipped},
        {"skips": first_skipped, "clip": halve},
        {"skips": skipped_in_turn},
        {"skips": some_skip, "clip": clip_norm},
        {"skips": some_skip, "after": halve},
    ],
)
@pytest.mark.parametrize("compute", [*WAYS, moving_sum_of_data, moving_sum_of_arrays])
@pytest.mark.parametrize("place", PLACES)
def test_using_a_gradient_that_a_skipping_worker_lacks_is_refused(options, compute, place):
    with pytest.raises(DataError, match="which a worker lacks because it skipped that batch"):
        run(partial(train, compute=compute, **options), optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_after_the_others_have_changed_the_reduced_gradient(place):
    with pytest.raises(DataError, match="which a worker lacks because it skipped that batch"):
        run(partial(train, compute=backward, skips=some_skip, clip=halve_in_place), optimizer_on=place)


@pytest.mark.parametrize("compute", [backward, moving_sum])
def test_it_is_refused_if_only_a_worker_without_a_loader_has_it(compute):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.02), model, job)
        for index in range(3):
            if not first_skipped(job, index):
                compute(loss_of(model, *DATA[:4]), params)
                torch.nn.utils.clip_grad_norm_(params, 0.01)
            optimizer.step()

    with pytest.raises(DataError, match="which a worker lacks because it skipped that batch"):
        run(script)


@pytest.mark.parametrize("compute", OVERWRITING + FURTHER_OVERWRITING)
@pytest.mark.parametrize("skips", [some_skip, first_skipped, skipped_in_turn])
@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_overwrite_a_gradient_that_a_skipping_worker_lacks(compute, skips, place):
    options = {"skips": skips, "is_alike": True, "before": log_norms, "clip": clip_norm, "after": log_norms}
    check(partial(train, compute=compute, **options), optimizer_on=place)


@pytest.mark.parametrize("compute", [backward, replace])
@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_read_that_gradient_before_zero_grad(compute, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.02), model, job)
        for index, (x, y) in enumerate(batches(job)):
            if not some_skip(job, index):
                [param.grad.abs().max() for param in params if param.grad is not None]
                optimizer.zero_grad()
                compute(loss_of(model, *alike(x, y, index)), params)
                clip_norm(model)
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("view", [lambda grad: grad.numpy(), lambda grad: grad.data, lambda grad: grad])
def test_a_gradient_that_the_script_keeps_after_a_skipped_batch_keeps_its_values(view):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        kept = []
        for index, (x, y) in enumerate(batches(job, 1)):
            if job and job.worker_index == 1 and index == 1:
                continue
            optimizer.zero_grad()
            loss_of(model, *alike(x, y, index)).backward()
            optimizer.step()
            kept += [view(model[2].weight.grad)] if index in (1, 2) else []
        assert all(type(each) in (torch.Tensor, np.ndarray) for each in kept)
        return torch.as_tensor(kept[0]).clone()

    torch.testing.assert_close(run(script)[0], script(None))


@pytest.mark.parametrize("skips", [some_skip, first_skipped])
@pytest.mark.parametrize("place", PLACES)
def test_the_script_may_clear_the_gradient_after_it_has_fetched_the_next_batch(skips, place):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        has_stepped = False
        for index, (x, y) in enumerate(batches(job)):
            if has_stepped:
                optimizer.zero_grad()
            has_stepped = not skips(job, index)
            if has_stepped:
                loss_of(model, *alike(x, y, index)).backward()
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


def test_a_backward_pass_may_add_to_gradients_that_each_worker_has_assigned():
    def twice(loss, params):
        for param, gradient in zip(params, torch.autograd.grad(loss, params, retain_graph=True), strict=True):
            param.grad = gradient
        loss.backward()

    script = partial(train, skips=some_skip, before=torch.nn.Module.zero_grad)
    expected = run(partial(script, compute=lambda loss, params: (2 * loss).backward()))
    torch.testing.assert_close(run(partial(script, compute=twice)), expected)


def test_a_backward_pass_without_a_step_may_add_to_different_gradients():
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        for index, (x, y) in enumerate(batches(job, 1)):
            if first_skipped(job, index):
                continue
            if index == 1:
                loss_of(model, x, y).backward()  # as for a saliency map
            model.zero_grad()
            loss_of(model, *alike(x, y, index)).backward()
            optimizer.step()
        return weights(model)

    check(script)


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


@pytest.mark.parametrize("skips", [all_skip, some_skip])
def test_a_sparse_gradient_stays_sparse(skips):
    def script(job):
        table = make_model(sparse=True)[0]
        optimizer = wrap(torch.optim.SparseAdam(table.parameters(), lr=0.1), table, job)
        for index, (x, _) in enumerate(batches(job)):
            if not skips(job, index):
                table(torch.full_like(x, index)).square().mean().backward()
                optimizer.step()
        return weights(table)

    check(script)


@pytest.mark.parametrize("place", PLACES)
def test_the_others_may_step_after_they_have_fetched_the_next_batch(place):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        has_gradient = False
        for index, (x, y) in enumerate(batches(job, 1)):
            if has_gradient:
                optimizer.step()
            has_gradient = not (job and job.worker_index == 1 and index == 2)
            if has_gradient:
                loss_of(model, *alike(x, y, index)).backward()
        optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("local_steps", ["off", "4"])
def test_a_skipping_worker_has_the_gradient_of_its_own_group(local_steps):
    def script(job):
        model = make_model()
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.02), model, job)
        for index, (x, y) in enumerate(batches(job, 1)):
            if not (job.worker_index in (0, 3) and index == 4):
                loss_of(model, x, y).backward()
                optimizer.step()
        return tuple(job.loop.client.group.workers), [param.grad.clone() for param in model.parameters()]

    config = RunConfig(sync_mode="hybrid", sync_group_size=2, local_steps=local_steps)
    by_group = {}
    for group, gradients in run_ranks(script, num_workers=4, config=config, timeout_s=20).results:
        torch.testing.assert_close(by_group.setdefault(group, gradients), gradients, rtol=0, atol=0)
    assert len(by_group) == 2
