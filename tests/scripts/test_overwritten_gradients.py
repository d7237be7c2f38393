"""A script that writes each gradient into the ``p.grad`` of the step before gets the result of one process."""

from __future__ import annotations

from itertools import islice

import pytest
import torch
from assigning import OVERWRITING, copy_into, copy_into_data, replace, zero_and_add, zero_data_and_add
from beside_pytorch import DATA, PLACES, batches, check, loader_of, make_model, run, weights, wrap
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from hpcps.errors import DataError
from hpcps.torch.gradient.norms import partial_norms, read_norm
from hpcps.worker.step_agreement import norms_differ

pytestmark = pytest.mark.slow

CLIPS = {
    "none": lambda params: None,
    "norm": lambda params: clip_grad_norm_(params, 0.05),
    "value": lambda params: clip_grad_value_(params, 0.01),
    "each": lambda params: [clip_grad_norm_(param, 0.05) for param in params],
}


def loss_of(model, x, y):
    return (model(x) - y).square().mean()


def batches_without_a_loader(job):
    """Five global batches, which the script itself splits over three workers."""
    own = slice(job.worker_index, None, 3) if job else slice(None)
    for x, y in zip(*(each.chunk(5) for each in DATA.tensors), strict=True):
        yield x[own], y[own]


@pytest.mark.parametrize("compute", OVERWRITING)
@pytest.mark.parametrize("clip", CLIPS)
@pytest.mark.parametrize("steps_per_batch", [1, 2])
@pytest.mark.parametrize("place", PLACES)
def test_clipping_acts_on_the_gradient_of_the_group(compute, clip, steps_per_batch, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        for x, y in batches(job, 1):
            for _ in range(steps_per_batch):
                compute(loss_of(model, x, y), params)
                CLIPS[clip](params)
                optimizer.step()
                for logged in (params, params[-1]) if job is None or job.is_first else ():
                    clip_grad_norm_(logged, torch.inf)  # for a log line, which must start no reduction
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("compute", OVERWRITING)
def test_it_does_so_without_a_loader(compute):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        for x, y in batches_without_a_loader(job):
            compute(loss_of(model, x, y), params)
            CLIPS["norm"](params)
            optimizer.step()
        return weights(model)

    check(script)


@pytest.mark.parametrize("compute", OVERWRITING)
@pytest.mark.parametrize("clip", ["none", "norm"])
@pytest.mark.parametrize("is_in_turn", [False, True])
@pytest.mark.parametrize("place", PLACES)
def test_each_of_two_optimizers_gets_the_gradient_of_the_group(compute, clip, is_in_turn, place):
    def script(job):
        model = make_model()
        parts = {wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job): part for part in model[1:]}
        for x, y in batches(job, 1):
            if not is_in_turn:
                compute(loss_of(model, x, y), list(model[1:].parameters()))
            for optimizer, part in parts.items():
                if is_in_turn:
                    compute(loss_of(model, x, y), list(part.parameters()))
                CLIPS[clip](list(part.parameters()))
                optimizer.step()
        return weights(model)

    check(script, optimizer_on=place)


def adversarial(compute, clip, clear, steps=range(5), batches=lambda job: batches(job, 1)):
    """The first optimizer's backward pass also fills the gradients of the second, which the script then assigns."""

    def script(job):
        model = make_model()
        first, second = (wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in (model[2], model[1]))
        for index, (x, y) in enumerate(batches(job)):
            first.zero_grad()
            loss_of(model, x, y).backward()
            first.step()
            if index in steps:
                clear(second)
                compute(-loss_of(model, x, y), list(model[1].parameters()))
            CLIPS[clip](list(model[1].parameters()))
            second.step()
        return weights(model)

    return script


@pytest.mark.parametrize("compute", [replace, copy_into, zero_data_and_add])
@pytest.mark.parametrize("clip", ["none", "norm"])
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("place", PLACES)
def test_a_second_optimizer_may_clear_its_part_of_a_backward_pass_and_assign_it(compute, clip, set_to_none, place):
    check(adversarial(compute, clip, lambda optimizer: optimizer.zero_grad(set_to_none)), optimizer_on=place)


@pytest.mark.parametrize("compute", [replace, copy_into, zero_data_and_add])
@pytest.mark.parametrize("clip", ["none", "norm"])
@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_without_clearing(compute, clip, place):
    with pytest.raises(DataError, match=r"call its zero_grad\(\)"):
        run(adversarial(compute, clip, lambda optimizer: None), optimizer_on=place)


@pytest.mark.parametrize("step", [2, 4])
@pytest.mark.parametrize("compute", [replace, zero_data_and_add])
@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_in_any_single_step(step, compute, place):
    with pytest.raises(DataError, match=r"call its zero_grad\(\)"):
        run(adversarial(compute, "none", lambda optimizer: None, steps=[step]), optimizer_on=place)


@pytest.mark.parametrize("batches", [loader_of, batches_without_a_loader])
@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_in_the_last_step_of_a_script_that_never_calls_finish(batches, place):
    check(adversarial(replace, "none", lambda optimizer: optimizer.zero_grad(), [4], batches), optimizer_on=place)
    with pytest.raises(DataError, match=r"call its zero_grad\(\)"):
        run(adversarial(replace, "none", lambda optimizer: None, [4], batches), optimizer_on=place)


@pytest.mark.parametrize("num_later_steps", [0, 1])
@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_if_the_script_drops_the_next_gradient(num_later_steps, place):
    def script(job):
        model = make_model()
        first, second = (wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in (model[2], model[1]))
        for index, (x, y) in enumerate(islice(batches_without_a_loader(job), 2 + num_later_steps)):
            first.zero_grad()
            second.zero_grad()
            loss_of(model, x, y).backward()
            if index == 1:
                continue
            first.step()
            if index == 0:
                replace(-loss_of(model, x, y), list(model[1].parameters()))
            second.step()

    with pytest.raises(DataError, match=r"call its zero_grad\(\)"):
        run(script, optimizer_on=place)


@pytest.mark.parametrize("place", PLACES)
def test_it_is_refused_for_a_gradient_that_consists_of_signs(place):
    def assign_signs(loss, params):
        replace(loss, params)
        for param in params:
            param.grad.sign_()

    with pytest.raises(DataError, match=r"call its zero_grad\(\)"):
        run(adversarial(assign_signs, "none", lambda optimizer: None), optimizer_on=place)


@pytest.mark.parametrize("collective", ["sum", "mean", "barrier"])
def test_the_check_of_the_last_step_does_not_pair_with_a_collective_of_one_worker(collective):
    returned = []

    def script(job):
        adversarial(replace, "none", lambda optimizer: optimizer.zero_grad(), batches=loader_of)(job)
        if job.is_first:
            returned.append(job.barrier() if collective == "barrier" else getattr(job, collective)(10))

    with pytest.raises(DataError, match="ends the job"):
        run(script)
    assert not returned


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.complex64])
def test_the_compared_norm_of_a_large_gradient_is_accurate(dtype):
    gradient = torch.full((3000, 3000), 0.1, dtype=dtype)
    expected = 2.5 * gradient.numel() * abs(gradient[0, 0].item())
    assert read_norm(partial_norms([gradient.T, None, gradient[:0]])) == pytest.approx(expected, rel=1e-5)


NORMALIZATIONS = {
    "signs": torch.sign,
    "mostly positive signs": lambda gradient: (gradient + 1).sign(),
    "unit norm": lambda gradient: gradient / gradient.norm(),
}


@pytest.mark.parametrize("normalization", NORMALIZATIONS)
@pytest.mark.parametrize("num_tensors", [1, 100])
def test_large_normalized_gradients_are_told_apart(normalization, num_tensors):
    generator = torch.Generator().manual_seed(0)
    gradients = (NORMALIZATIONS[normalization](torch.randn(10**7, generator=generator)) for _ in range(3))
    assert norms_differ(read_norm(partial_norms(each.chunk(num_tensors))) for each in gradients)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_rounding_and_memory_layout_do_not_make_gradients_differ(dtype):
    gradient = torch.randn(64, 64, 16, 16, generator=torch.Generator().manual_seed(0)).pow(3).to(dtype)
    scaled = (gradient / 3, gradient.to(memory_format=torch.channels_last) * (1 / 3))
    assert not norms_differ(read_norm(partial_norms([each])) for each in scaled)


@pytest.mark.parametrize("place", PLACES)
def test_clipping_between_two_optimizers_starts_no_reduction(place):
    def script(job):
        model = make_model()
        first, second = (wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in model[1:])
        for index, (x, y) in enumerate(batches(job, 1)):
            first.zero_grad()
            second.zero_grad()
            (backward if index else replace)(loss_of(model, x, y), list(model[1:].parameters()))
            first.step()
            CLIPS["norm" if index else "none"](list(model[2].parameters()))
            second.step()
        assert job is None or job.loop.stepper.gradients.state.num_reduced == 5
        return weights(model)

    check(script, optimizer_on=place)


CLEARS = {
    "never": lambda optimizer, module: None,
    "to zeros": lambda optimizer, module: optimizer.zero_grad(set_to_none=False),
    "by the module": lambda optimizer, module: module.zero_grad(),
}


@pytest.mark.parametrize("compute", OVERWRITING)
@pytest.mark.parametrize("clear", CLEARS)
@pytest.mark.parametrize(("clears_first", "clip"), [(True, "none"), (False, "norm")])
@pytest.mark.parametrize("place", PLACES)
def test_a_second_optimizer_that_no_backward_pass_reaches_needs_no_clearing(compute, clear, clears_first, clip, place):
    def script(job):
        model = make_model()
        first, second = (wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job) for part in (model[2], model[1]))
        for x, y in batches(job, 1):
            first.zero_grad()
            CLEARS[clear if clears_first else "never"](second, model[1])
            loss_of(model[2], model[:2](x).detach(), y).backward()
            first.step()
            CLEARS["never" if clears_first else clear](second, model[1])
            compute(loss_of(model, x, y), list(model[1].parameters()))
            CLIPS[clip](list(model[1].parameters()))
            second.step()
        return weights(model)

    check(script, optimizer_on=place)


def hinge_like(model, x, y):
    """The gradient is 0 in the second batch, and in the third for all samples but two."""
    targets = DATA.tensors[1]
    is_active = torch.isin(y, torch.cat([targets[:12], targets[24:26], targets[36:]]))
    return ((model(x) - y).square() * is_active).mean()


@pytest.mark.parametrize("compute", [*OVERWRITING, copy_into_data])
@pytest.mark.parametrize("clear", ["never", "to zeros"])
@pytest.mark.parametrize(("num_optimizers", "clip"), [(1, "norm"), (2, "none"), (2, "norm")])
@pytest.mark.parametrize("place", PLACES)
def test_some_workers_may_write_zeros_over_zeros(compute, clear, num_optimizers, clip, place):
    def script(job):
        model = make_model()
        modules = [model[1:]] if num_optimizers == 1 else model[1:]
        parts = {wrap(torch.optim.SGD(part.parameters(), lr=0.1), part, job, loss="mean"): part for part in modules}
        for x, y in batches(job):
            for optimizer, part in parts.items():
                compute(hinge_like(model, x, y), list(part.parameters()))
                CLIPS[clip](list(part.parameters()))
                optimizer.step()
                CLEARS[clear](optimizer, part)
        return weights(model)

    check(script, optimizer_on=place)


@pytest.mark.parametrize("compute", [copy_into, copy_into_data])
def test_they_may_do_so_without_a_loader(compute):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for x, y in batches_without_a_loader(job):
            compute(hinge_like(model, x, y), params)
            CLIPS["norm"](params)
            optimizer.step()
            if job is None or job.is_first:
                clip_grad_norm_(params, torch.inf)  # for a log line
        return weights(model)

    check(script)


@pytest.mark.parametrize("compute", [copy_into, copy_into_data])
def test_a_layer_without_a_gradient_may_be_logged_by_one_worker_and_clipped_by_all(compute):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job, loss="mean")
        for x, y in batches(job, 1):
            if job is None or job.is_first:
                clip_grad_norm_(model[0].parameters(), torch.inf)
            rows = model[0](x)
            is_trained = torch.isin(y[:, :1], DATA.tensors[1][24:26])
            compute(loss_of(model[1:], torch.where(is_trained, rows, rows.detach()), y), params)
            clip_grad_norm_(model[0].parameters(), 1e-3)
            optimizer.step()
        return weights(model)

    check(script, optimizer_on="servers")


LOCAL_GRADIENTS = {
    "zeros over zeros": [[0.0, 0.0, 0.0], [0.0, 3.0, 6.0]],
    "the last mean again": [[0.0, 0.0, 0.75], [0.25, 3.0, 6.0]],
}
"""By step and worker. In the second step, the first worker's gradient is the mean of the first step."""


def computed_by_hand(case, write, clip):
    """Neither a loader nor autograd shows that a new gradient begins."""

    def script(job):
        model = torch.nn.ParameterList(torch.zeros(1, dtype=torch.float64) for _ in range(2))
        optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.1), model, job, loss="mean")
        for step, local in enumerate(LOCAL_GRADIENTS[case]):
            own = local[job.worker_index] if job else sum(local) / 3
            for param, value in zip(model, [own, step * (clip == "each")], strict=True):
                write(param, torch.full_like(param, value))
            for part in ([param] for param in model) if clip == "each" else [list(model)]:
                clip_grad_norm_(part, 1.0)
            for param in model if clip == "norm and scale" else ():
                param.grad.mul_(1.0)
            optimizer.step()
        return weights(model)

    return script


def assign_grad(param, gradient):
    param.grad = gradient


def write_data(param, gradient):
    param.grad = gradient if param.grad is None else param.grad
    param.grad.data.copy_(gradient)


@pytest.mark.parametrize("case", LOCAL_GRADIENTS)
@pytest.mark.parametrize("clip", ["norm", "each", "norm and scale"])
@pytest.mark.parametrize("place", PLACES)
def test_clipping_is_refused_if_one_worker_cannot_notice_its_own_write(case, clip, place):
    check(computed_by_hand(case, assign_grad, clip), optimizer_on=place)
    with pytest.raises(DataError, match="write p.grad = gradient"):
        run(computed_by_hand(case, write_data, clip), optimizer_on=place)


@pytest.mark.parametrize("compute", [replace, copy_into, zero_and_add])
@pytest.mark.parametrize("place", PLACES)
def test_one_worker_may_log_the_norm_before_a_step_and_all_after_it(compute, place):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        for x, y in batches(job, 1):
            compute(loss_of(model, x, y), params)
            if job is None or job.is_first:
                clip_grad_norm_(params, torch.inf)
            optimizer.step()
            clip_grad_norm_(params, torch.inf)
        return weights(model)

    check(script, optimizer_on=place)


def alternating(first, second, clip="norm"):
    def script(job):
        model = make_model()
        params = list(model.parameters())
        optimizer = wrap(torch.optim.SGD(params, lr=0.1), model, job)
        for index, (x, y) in enumerate(batches(job, 1)):
            (second if index % 2 else first)(loss_of(model, x, y), params)
            CLIPS[clip](params)
            optimizer.step()
        return weights(model)

    return script


def backward(loss, params):
    for param in params:
        param.grad = None
    loss.backward()


@pytest.mark.parametrize("compute", OVERWRITING)
@pytest.mark.parametrize("place", PLACES)
def test_such_steps_may_alternate_with_backward_passes(compute, place):
    check(alternating(compute, backward), optimizer_on=place)


@pytest.mark.parametrize("compute", [copy_into, zero_data_and_add])
@pytest.mark.parametrize("clip", ["norm", "value", "each"])
@pytest.mark.parametrize("place", PLACES)
def test_clipping_is_refused_if_the_first_of_them_overwrites_a_backward_pass(compute, clip, place):
    with pytest.raises(DataError, match="write p.grad = gradient"):
        run(alternating(backward, compute, clip), optimizer_on=place)


def test_the_remedy_of_that_error_works():
    check(alternating(backward, replace))
