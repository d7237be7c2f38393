"""A reference to ``p.grad`` that a script keeps behaves as in one process."""

from __future__ import annotations

import contextlib
import copy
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

with torch.random.fork_rng(devices=[]):
    torch.manual_seed(0)
    MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    DATA = TensorDataset(torch.randn(48, 4), torch.randn(48, 3))


def assigned(grad):
    other = torch.empty(0)
    other.data = grad
    return other


REFERENCES = {
    "tensor": lambda grad: grad,
    "data": lambda grad: grad.data,
    "view": lambda grad: grad[:],
    "array": lambda grad: torch.from_numpy(grad.numpy()),
    "assigned": assigned,
}


class Script:
    def __init__(self, job, reference, **options):
        self.model = copy.deepcopy(MODEL)
        self.params = list(self.model.parameters())
        self.optimizer = torch.optim.SGD(self.params, lr=0.2, momentum=0.5)
        self.no_sync = contextlib.nullcontext
        if job:
            self.optimizer = ht.DistributedOptimizer(self.optimizer, self.model, job, **options)
            self.no_sync = self.optimizer.no_sync
        self.reference = REFERENCES[reference]
        self.kept = []
        self.batch = None
        self.is_local = False

    def backward(self, factor=1, *, syncs=True):
        self.is_local = not syncs and isinstance(self.optimizer, ht.DistributedOptimizer)
        with contextlib.nullcontext() if syncs else self.no_sync():
            nn.functional.mse_loss(self.model(self.batch[0]), factor * self.batch[1]).backward()

    def references(self):
        return [self.reference(param.grad) for param in self.params]

    def mix_in(self, gradients):
        for param, gradient in zip(self.params, gradients, strict=False):
            param.grad = param.grad + gradient / 2

    def step(self, *, set_to_none=True):
        if self.is_local:
            self.optimizer.average_gradients()
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none)


def two_losses(script, *, syncs=True):
    script.backward(-2, syncs=syncs)
    first = script.references()
    script.model.zero_grad()
    script.backward(syncs=syncs)
    script.mix_in(first)
    script.step()


def previous_step(script):
    script.backward()
    current = script.references()
    script.mix_in(script.kept)
    script.kept = current
    script.step()


def after_the_step(script):
    script.backward()
    script.mix_in(script.kept)
    script.optimizer.step()
    script.kept = script.references()
    script.optimizer.zero_grad()


def cached(script, *, syncs=True):
    script.backward(syncs=syncs)
    script.kept = script.kept or script.references()
    torch._foreach_mul_(script.kept, 0.3)
    script.step(set_to_none=False)


def across_passes(script, *, syncs=True, zeroes=False):
    script.backward(-2, syncs=False)
    early = script.references()
    if zeroes:
        torch._foreach_zero_(early)
    script.backward(syncs=syncs)
    torch._foreach_mul_(early, 0.3)
    script.step()


def data_of_another_tensor(script):
    script.backward(syncs=False)
    others = [torch.empty(0) for _ in script.params]
    for param, other in zip(script.params, others, strict=True):
        other.data = param.grad.data
        param.grad.data = param.grad / 2
    script.mix_in(others)
    script.step()


HABITS = {
    "two losses": two_losses,
    "two losses in no_sync": partial(two_losses, syncs=False),
    "previous step": previous_step,
    "after the step": after_the_step,
    "cached": cached,
    "cached in no_sync": partial(cached, syncs=False),
    "across passes": across_passes,
    "across passes in no_sync": partial(across_passes, syncs=False),
    "zeroed between passes": partial(across_passes, zeroes=True),
    "data of another tensor": data_of_another_tensor,
}


def train(job, *, habit, reference="tensor", **options):
    script = Script(job, reference, **options)
    loader = ht.DistributedLoader(DATA, 12, job, shuffle=False) if job else DataLoader(DATA, 12)
    for _ in job.epochs(1) if job else range(1):
        for script.batch in loader:
            habit(script)
    if job:
        job.finish()
    return script.model.state_dict()


def check(*, num_workers=3, optimizer_on="auto", **options):
    capacity = {"prior": [7, 3, 2][:num_workers], "rebalance": False}
    settings = {"sync_mode": "sync", "optimizer_on": optimizer_on, "capacity": capacity}
    config = resolve([nested_layer("test", settings)]).config
    expected = train(None, **options)
    for result in run_ranks(partial(train, **options), num_workers=num_workers, config=config).results:
        torch.testing.assert_close(result, expected)


@pytest.mark.parametrize(("num_workers", "optimizer_on"), [(3, "workers"), (3, "servers"), (1, "servers")])
@pytest.mark.parametrize("reference", REFERENCES)
@pytest.mark.parametrize("habit", HABITS)
def test_a_kept_reference_acts_as_in_one_process(habit, reference, num_workers, optimizer_on):
    check(habit=HABITS[habit], reference=reference, num_workers=num_workers, optimizer_on=optimizer_on)


def test_an_expanded_gradient_is_not_written():
    def average(script):
        script.backward(syncs=False)
        for gradient in script.references():
            gradient.data = gradient.mean().expand_as(gradient)
        script.step()

    check(habit=average)


@pytest.mark.parametrize("num_workers", [3, 1])
def test_the_former_data_of_a_parameter_keeps_its_values(num_workers):
    def interpolate(script):
        former = [param.data for param in script.params]
        for param in script.params:
            param.data = param.data.clone()
        script.backward()
        script.step()
        for param, values in zip(script.params, former, strict=True):
            param.data = (param.data + values) / 2

    check(habit=interpolate, num_workers=num_workers, optimizer_on="servers")


@pytest.mark.parametrize("num_workers", [3, 1])
@pytest.mark.parametrize("reference", ["data", "array"])
def test_a_script_may_keep_the_former_data_of_a_parameter(num_workers, reference):
    def shrink(script):
        script.backward()
        script.step()
        for kept, values in getattr(script, "former", ()):
            assert torch.equal(torch.as_tensor(kept), values)
        script.former = [(REFERENCES[reference](param.data), param.detach().clone()) for param in script.params]
        for param in script.params:
            param.data = param.data * 0.9

    check(habit=shrink, num_workers=num_workers, optimizer_on="servers")


def test_a_write_that_cannot_reach_a_sharded_gradient_is_refused():
    with pytest.raises(DataError, match="cannot change a sharded gradient"):
        check(habit=across_passes, gradients="sharded")


@pytest.mark.parametrize("is_target", [False, True])
def test_a_sharded_gradient_is_refused_in_an_assignment_to_data(is_target):
    def assign(script):
        script.backward()
        pair = script.params[0].grad, torch.zeros_like(script.params[0])
        target, source = pair if is_target else reversed(pair)
        target.data = source
        script.step()

    with pytest.raises(DataError, match="cannot use p.grad in an assignment to .data"):
        check(habit=assign, gradients="sharded")


@pytest.mark.parametrize("gradients", ["replicated", "sharded"])
def test_a_model_with_gradients_can_be_moved_to_its_own_device(gradients):
    def move(script):
        script.backward(syncs=False)
        script.model.cpu()
        script.backward()
        script.model.cpu()
        script.step()

    check(habit=move, gradients=gradients)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16])
@pytest.mark.parametrize("reference", ["tensor", "data"])
def test_another_tensor_gets_a_converted_gradient(reference, dtype):
    def convert(script):
        script.backward(syncs=False)
        for gradient in script.references():
            gradient.data = gradient.data.to(dtype)
            torch.testing.assert_close(assigned(gradient), gradient.clone(), atol=0, rtol=0)
        script.optimizer.zero_grad()
        script.backward()
        script.step()

    check(habit=convert, reference=reference)


def test_an_assignment_leaves_a_gradient_valid_for_autograd():
    def penalize(script):
        script.backward(syncs=False)
        param = script.params[0]
        penalty = (param * param.grad.detach()).sum()
        expected = assigned(param.grad.data)
        torch.testing.assert_close(torch.autograd.grad(penalty, param)[0], expected)
        script.backward()
        script.step()

    check(habit=penalize)
