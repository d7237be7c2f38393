"""Under local steps, an optimizer that computes the parameters from a copy keeps the merges or ends the job."""

from __future__ import annotations

from functools import partial, wraps

import local_step_scripts as scripts
import pytest
import torch
from ddp_ranks import flat, with_hpcps
from position_optimizers import DualAveraging
from ranks import run_ranks, seeded
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.engine.intercept.optimizer_hooks import steps_as_torch
from hpcps.engine.model.optimizer_trial import is_initial_point
from hpcps.errors import ConfigError

pytestmark = pytest.mark.slow
SETTINGS = {"sync_mode": "hybrid", "sync_group_size": 1, "heterogeneous": False, "merge": {"max_delay_frac": 0}}
_DRAW = torch.Generator().manual_seed(0)
DATA = TensorDataset(*(0.5 * torch.randn(16 * 120, size, generator=_DRAW).double() for size in (24, 4)))


class InAttribute(torch.optim.SGD):
    def place(self):
        return vars(self)

    @torch.no_grad()
    def step(self, closure=None):
        params = self.param_groups[0]["params"]
        masters = self.place().setdefault("masters", [param.clone() for param in params])
        for param, master in zip(params, masters, strict=True):
            param.copy_(master.sub_(param.grad, alpha=0.1))


class InGroup(InAttribute):
    def place(self):
        return self.param_groups[0]


def in_assigned_step(params):
    (param,) = params
    master = param.detach().clone()
    optimizer = torch.optim.SGD([param], lr=0.1)
    torch_step = optimizer.step

    @wraps(torch_step)
    def step():
        param.data.copy_(master)
        torch_step()
        master.copy_(param.data)

    optimizer.step = step
    return optimizer


class Gradual(torch.optim.SGD):
    """As in MADGRAD, the parameters approach the point that the state gives."""

    @torch.no_grad()
    def step(self, closure=None):
        for param in self.param_groups[0]["params"]:
            initial = self.state[param].setdefault("initial", param.clone())
            total = self.state[param].setdefault("total", torch.zeros_like(param))
            param.lerp_(initial - 0.1 * total.add_(param.grad), 0.1)


class Lookahead(torch.optim.Adam):
    """Every fifth step returns halfway to the slow weights, which are in a list unless ``is_in_state``."""

    def __init__(self, params, *, is_in_state):
        super().__init__(params, lr=0.02)
        self.is_in_state = is_in_state
        self.slow = [param.detach().clone() for param in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        for param, slow in zip(self.param_groups[0]["params"], self.slow, strict=True):
            if self.is_in_state:
                slow = self.state[param].setdefault("slow", slow)
            if self.state[param]["step"] % 5 == 0:
                param.copy_(slow.lerp_(param, 0.5))


class Anchored(torch.optim.SGD):
    """Decays the parameters toward their initial values, which merges must not change."""

    @torch.no_grad()
    def step(self, closure=None):
        (param,) = self.param_groups[0]["params"]
        param.grad.add_(param - vars(self).setdefault("anchor", param.clone()), alpha=0.1)
        super().step()


class Clamping(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        for param in self.param_groups[0]["params"]:
            self.state[param].setdefault("unused", torch.zeros_like(param))
            param.clamp_(-self.bound, self.bound)


def clamping(params, *, bound, **options):
    optimizer = Clamping(params, lr=0.1, **options)
    optimizer.bound = bound
    return optimizer


def make_model():
    with seeded(0):
        model = nn.Linear(24, 4, bias=False).double()
    nn.init.zeros_(model.weight)
    return model


def train(model, optimizer, loader, backward=torch.Tensor.backward):
    for x, y in loader:
        optimizer.zero_grad()
        backward(mse_loss(model(x), y))
        optimizer.step()
    return model


def train_with_master(model, optimizer, loader, backward=torch.Tensor.backward):
    (param,) = model.parameters()
    master = param.detach().clone()
    for x, y in loader:
        train(model, optimizer, [(x, y)], backward)
        param.data.copy_(master.sub_(param.grad, alpha=0.1))
    return model


def native(kind, period, train=train):
    def worker(job):
        model = make_model()
        optimizer = ht.DistributedOptimizer(kind(model.parameters()), model, job)
        train(model, optimizer, ht.DistributedLoader(DATA, 16, job, shuffle=False))
        job.finish()
        return flat(model)

    config = resolve([nested_layer("test", SETTINGS | {"local_steps": period})]).config
    return run_ranks(worker, num_workers=2, config=config).results


def ddp(kind, period, train=train):
    def script(rank):
        model = rank.wrap(make_model())
        return flat(train(model, kind(model.parameters()), rank.loader(DATA), rank.backward))

    return with_hpcps(script, 2, **SETTINGS, local_steps=period).results


both = pytest.mark.parametrize("run", [native, ddp])


@both
@pytest.mark.parametrize(("kind", "period"), [(InAttribute, 8), (InGroup, 2)])
def test_a_copy_outside_the_state_ends_the_job(run, kind, period):
    with pytest.raises(ConfigError, match="undone 8 merges.*--sync-mode sync"):
        run(kind, period)


@both
def test_a_copy_in_an_assigned_step_ends_the_job(run):
    with pytest.raises(ConfigError, match="undone 8 merges"):
        run(in_assigned_step, 8)


@both
@pytest.mark.parametrize("period", [2, 8])
def test_a_copy_in_the_training_loop_ends_the_job(run, period):
    with pytest.raises(ConfigError, match="undone 8 merges"):
        run(partial(torch.optim.SGD, lr=0.1), period, train_with_master)


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW, torch.optim.Adafactor])
def test_an_optimizer_of_torch_with_a_scheduler_needs_no_check(kind):
    optimizer = kind(make_model().parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert steps_as_torch(optimizer)


def test_a_wrapper_that_skips_the_base_constructor_is_checked():
    assert not steps_as_torch(InAttribute.__new__(InAttribute))


@both
@pytest.mark.parametrize("register", [None, register_optimizer_step_pre_hook, register_optimizer_step_post_hook])
def test_a_copy_in_a_step_hook_ends_the_job(request, run, register):
    masters = {}

    def update(optimizer, *_):
        (param,) = optimizer.param_groups[0]["params"]
        if optimizer in masters:
            param.data.copy_(masters[optimizer].sub_(param.grad, alpha=0.1))

    def kind(params):
        (param,) = params
        optimizer = torch.optim.SGD([param], lr=0)
        masters[optimizer] = param.detach().clone()
        if register is None:
            optimizer.register_step_pre_hook(update)
        return optimizer

    if register is not None:
        request.addfinalizer(register(update).remove)
    with pytest.raises(ConfigError, match="undone 8 merges"):
        run(kind, 8)


@both
@pytest.mark.parametrize(("kind", "rate", "momentum"), [(DualAveraging, 0.1, 0), (Gradual, 0.01, 0.9)])
def test_an_initial_point_of_zeros_gives_the_result_of_the_same_rule_in_torch(run, kind, rate, momentum):
    expected = run(partial(torch.optim.SGD, lr=rate, momentum=momentum), 8)
    torch.testing.assert_close(run(kind, 8), expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize("period", [2, 8])
def test_a_gradual_pull_toward_a_copy_outside_the_state_reaches_as_good_a_loss(period):
    x = scripts.make_data(160 * scripts.BATCH).tensors[0]
    y = x[:, :3].argmax(1)

    def loss(is_in_state):
        data = TensorDataset(x[:-400], y[:-400])
        worker = partial(scripts.train, data=data, make_optimizer=partial(Lookahead, is_in_state=is_in_state))
        config = resolve([nested_layer("test", SETTINGS | {"local_steps": period})]).config
        model = scripts.make_model()
        nn.utils.vector_to_parameters(run_ranks(worker, num_workers=2, config=config).results[0], model.parameters())
        return cross_entropy(model(x[-400:]), y[-400:]).item()

    merged = loss(True)
    assert merged < 0.5 * cross_entropy(scripts.make_model()(x[-400:]), y[-400:])
    assert merged != loss(False) < 1.05 * merged


@pytest.mark.parametrize(("period", "momentum"), [(2, 0.99), (8, 0.9)])
def test_an_anchor_outside_the_state_gives_the_result_of_weight_decay(period, momentum):
    expected = native(partial(torch.optim.SGD, lr=0.01, momentum=momentum, weight_decay=0.1), period)
    found = native(partial(Anchored, lr=0.01, momentum=momentum), period)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)


class Delegating(DualAveraging):
    def __init__(self, params):
        super().__init__(params)
        self.update = super().step

    def step(self, closure=None):
        self.update()


@pytest.mark.parametrize(("kind", "is_found"), [(DualAveraging, True), (Delegating, False)])
def test_the_search_for_an_initial_point_leaves_the_model_alone(kind, is_found):
    model = make_model()
    optimizer = kind(model.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    optimizer.register_step_post_hook(lambda *_: None)
    before = flat(train(model, optimizer, [DATA[:16]]))
    assert is_initial_point(optimizer, "initial") == is_found
    assert torch.equal(flat(model), before)


def test_with_a_merge_after_every_step_any_copy_gives_the_result_of_one_process():
    model = make_model()
    expected = flat(train(model, InAttribute(model.parameters()), DataLoader(DATA, 16)))
    torch.testing.assert_close(native(InAttribute, 1), [expected] * 2, rtol=0, atol=1e-9)


@pytest.mark.parametrize("period", [2, 4])
@pytest.mark.parametrize(
    "options", [{"bound": 1e-3, "momentum": 0.99}, {"bound": 9, "weight_decay": 10}, {"bound": 9, "momentum": 0.99}]
)
def test_clamps_weight_decay_and_momentum_are_no_copy(options, period):
    first, second = native(partial(clamping, **options), period)
    assert torch.equal(first, second) and 0 < first.abs().max() <= options["bound"] * (1 + 1e-9)
