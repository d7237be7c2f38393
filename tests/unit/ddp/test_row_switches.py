"""A module that begins to combine rows or to keep values in mid-training gives torchrun's model, or the job ends."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest
import torch
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, flat, make_dataset, with_hpcps, with_torch
from ranks import seeded
from torch import nn

from hpcps.ddp.balancing import balancer
from hpcps.ddp.rows.admission import admit
from hpcps.ddp.rows.calls import Call, Refusal
from hpcps.ddp.rows.settings import changes, settings_of
from hpcps.errors import DataError

NUM_STEPS = 24
WARM_UP = 6
script_state = threading.local()
"""A global variable for each rank's thread."""


class Net(nn.Module):
    def __init__(self, between):
        super().__init__()
        with seeded(0):
            self.first, self.last = nn.Sequential(nn.Linear(NUM_FEATURES, 12)), nn.Linear(12, NUM_CLASSES)
        self.between = between
        self.weight = 0.0
        self.config = SimpleNamespace(loss={"weight": 0.0})
        self.extra = nn.Identity()
        self.register_buffer("is_on", torch.zeros(1))
        self.register_buffer("largest", torch.ones(12))

    def forward(self, x, weight=0.0):
        return self.last(self.between(self, self.extra(self.first(x).tanh()), weight + vars(script_state).get("on", 0)))


class Centered(nn.Module):
    def forward(self, values):
        return values - values.mean(0)


def centered(weight_of):
    return lambda model, values, weight: values - weight_of(model, weight) * values.mean(0)


def observed(model, values, _):
    if model.is_on[0] == 1:  # as in torch's FakeQuantize
        model.largest.lerp_(values.detach().abs().amax(0), 0.1)
    return values / model.largest.clone()


def training(between, switch, *, schedule=lambda step: float(step >= WARM_UP)):
    """``switch(model, value)`` runs before each step. What it returns is the model's second argument."""

    def script(rank):
        model = rank.wrap(Net(between).double(), broadcast_buffers=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step, (x, y) in enumerate(rank.loader(make_dataset(16 * NUM_STEPS))):
            optimizer.zero_grad()
            rank.backward(nn.functional.cross_entropy(model(x, switch(model.module, schedule(step)) or 0.0), y))
            optimizer.step()
        return flat(model), model.module.largest

    return script


def check(script):
    run = with_hpcps(script)
    torch.testing.assert_close(run.results, with_torch(script), rtol=0, atol=1e-12)
    assert not run.warnings
    return run


def by_attribute(model, value):
    model.weight = value


def by_config(model, value):
    model.config.loss["weight"] = value


def by_buffer(model, value):
    model.is_on.data[0] = value


def by_layer(model, value):
    model.extra = Centered() if value else nn.Identity()


def by_method(model, value):
    if value:
        model.extra.forward = Centered().forward


def by_global(_, value):
    script_state.on = value


SWITCHES = {
    "an attribute": (centered(lambda model, _: model.weight), by_attribute),
    "a config": (centered(lambda model, _: model.config.loss["weight"]), by_config),
    "a number in the call": (centered(lambda _, weight: weight), lambda _, value: value),
    "a global variable": (centered(lambda _, weight: weight), by_global),
    "another layer": (lambda _, values, __: values, by_layer),
    "another method": (lambda _, values, __: values, by_method),
    "an observer's buffer": (observed, by_buffer),
}


@pytest.mark.parametrize("name", SWITCHES)
def test_after_a_switch_the_module_is_tested_again_before_rows_move(name):
    sizes = check(training(*SWITCHES[name])).ranks[0].sizes
    assert sizes[WARM_UP - 1 : WARM_UP + 1] == [12, 8] and sizes[-1] == 12


def test_a_harmless_switch_leaves_the_whole_module_served():
    run = check(training(lambda model, values, _: values * (1 + model.weight), by_attribute))
    assert list(run.ranks[0].session._offload.modules.served.values())[-1].title == "Net"
    assert run.ranks[0].sizes[-1] == 12


def test_settings_are_read_without_the_methods_of_a_container_subclass():
    class Irrep(tuple):  # as in e3nn
        def __len__(self):
            raise NotImplementedError

    model = nn.Identity()
    model.irreps = [Irrep((1, 1))]
    before = settings_of(model)
    model.irreps = [Irrep((1, -1))]
    assert changes(before, settings_of(model)) == {"irreps.0.1": -1}


@pytest.mark.filterwarnings("ignore:.*torch.jit.*deprecated")
def test_the_settings_of_a_model_with_a_torchscript_layer_can_be_read():
    model = nn.Sequential(torch.jit.script(nn.Linear(2, 2)), nn.Dropout(0.1))
    before = settings_of(model)
    model[1].p = 0.2
    assert changes(before, settings_of(model)) == {"1.p": 0.2}


@pytest.mark.parametrize("switch", [by_attribute, lambda _, value: value], ids=["attribute", "argument"])
def test_a_module_that_is_told_the_step_has_its_layers_served(switch):
    between = centered(lambda model, step: max(0, model.weight + step - 12) / NUM_STEPS)
    run = check(training(between, switch, schedule=float))
    assert "rows of first (Sequential), last (Linear) for slower ones; Net has settings that keep changing" in run.notes
    assert f"keep changing ({'weight' if switch is by_attribute else 'a number among its arguments'})" in run.notes
    assert run.ranks[0].sizes[12:] == [12] * (NUM_STEPS - 12)


def test_a_change_on_one_rank_only_costs_a_test():
    def script(rank):
        def note(model, value):
            model.best = value * rank.index

        return training(lambda _, values, __: values, note)(rank)

    assert check(script).ranks[0].sizes[-1] == 12


num_calls = 0


class Counting(nn.Linear):
    def forward(self, x):
        global num_calls
        num_calls += 1
        return super().forward(x) * min(1, num_calls / 100)


def test_a_module_that_counts_in_a_global_variable_is_refused_and_the_count_is_restored():
    module = Counting(3, 3)
    with pytest.raises(Refusal, match="keeps a count"):
        admit(module, module.forward, Call(module, ((torch.ones(8, 3),), {})), group=None)
    assert num_calls == 0


def by_vector(model, value):
    model.largest.fill_(1 + value)


def test_a_switch_that_only_a_later_test_finds_ends_the_job(monkeypatch):
    monkeypatch.setattr(balancer, "_EXAMINATION_STEPS", 10)
    with pytest.raises(DataError, match=r"cannot continue: Net combines the rows of a batch.*--heterogeneous off"):
        with_hpcps(training(centered(lambda model, _: model.largest - 1), by_vector))


def test_a_later_test_that_cannot_decide_only_keeps_the_rows_in_place(monkeypatch):
    def short_of_memory(model, values, _):
        if model.largest[0] > 1 and not torch.is_grad_enabled():
            raise torch.OutOfMemoryError("out of memory")
        return values

    monkeypatch.setattr(balancer, "_EXAMINATION_STEPS", 10)
    script = training(short_of_memory, by_vector)
    run = with_hpcps(script)
    torch.testing.assert_close(run.results, with_torch(script), rtol=0, atol=1e-12)
    assert "Net fails for a part of its batch (OutOfMemoryError" in run.warnings


def test_a_choice_that_falls_otherwise_on_one_worker_only_keeps_the_rows_in_place(monkeypatch):
    def script(rank):
        def round_otherwise(model, value):
            model.largest.fill_(1 + 1e-12 * value * rank.index)

        def choose(model, values, _):
            return -values if model.largest[0] > 1 else values

        return training(choose, round_otherwise)(rank)

    monkeypatch.setattr(balancer, "_EXAMINATION_STEPS", 10)
    assert "could not rule out that Net gives other outputs on other workers" in with_hpcps(script).warnings
