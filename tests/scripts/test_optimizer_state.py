"""A script that uses ``optimizer.state`` gets the result of one process or an error, wherever the optimizer runs."""

from __future__ import annotations

import copy
import pickle
from collections import defaultdict
from functools import partial

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import DataError
from hpcps.torch.update.on_servers import ServerUpdate

pytestmark = pytest.mark.slow

with torch.random.fork_rng(devices=[]):
    torch.manual_seed(0)
    MODEL = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3))
    DATA = TensorDataset(torch.randn(48, 4), torch.randn(48, 3))


def weight_of(optimizer):
    return optimizer.param_groups[0]["params"][0]


def moments(state):
    return [each["exp_avg"].clone() for each in state.values()]


def move(optimizer):
    for state in optimizer.state.values():
        state.update({name: value.to("cpu", copy=True) for name, value in state.items()})


def count(optimizer):
    state = optimizer.state[weight_of(optimizer)]
    state["calls"] = state.get("calls", 0) + 1
    state["name"] = "weight"
    return int(state["calls"])


def halve(optimizer):
    for state in optimizer.state.values():
        state["exp_avg"].data.mul_(0.5)


def lower_rate(optimizer):
    optimizer.param_groups = [group | {"lr": group["lr"] / 2} for group in optimizer.param_groups]


READS = {
    "values": lambda optimizer: moments(optimizer.state),
    "state_dict": lambda optimizer: moments(optimizer.state_dict()["state"]),
    "pickle": lambda optimizer: moments(pickle.loads(pickle.dumps(optimizer.state))),
    "missing key": lambda optimizer: [optimizer.state.get("other", 3), "other" in optimizer.state],
    "move": move,
    "own entry": count,
}
EDITS = {
    "in place": halve,
    "clear": lambda optimizer: optimizer.state.clear(),
    "pop": lambda optimizer: bool(optimizer.state.pop(weight_of(optimizer), None)),
    "assign": lambda optimizer: setattr(optimizer, "state", defaultdict(dict)),
}


def train(job, *, habit, on_inner=False, before_step=False, loads=False):
    model = copy.deepcopy(MODEL)
    inner = torch.optim.Adam(model.parameters(), lr=0.05)
    optimizer = ht.DistributedOptimizer(inner, model, job) if job else inner
    use = partial(habit, inner if on_inner else optimizer)
    seen = []
    for x, y in ht.DistributedLoader(DATA, 12, job, shuffle=False) if job else DataLoader(DATA, 12):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        seen.append(use() if before_step else None)
        optimizer.step()
        seen.append(None if before_step else use())
        if loads:
            optimizer.load_state_dict(optimizer.state_dict())
    if job:
        job.finish()
    return model.state_dict(), seen


def check(optimizer_on="servers", **options):
    config = resolve([nested_layer("test", {"sync_mode": "sync", "optimizer_on": optimizer_on})]).config
    results = run_ranks(partial(train, **options), num_workers=2, config=config).results
    torch.testing.assert_close(results, [train(None, **options)] * 2)


@pytest.mark.parametrize("habit", READS)
@pytest.mark.parametrize("on_inner", [False, True])
def test_a_script_reads_the_state_of_the_servers(habit, on_inner, caplog):
    check(habit=READS[habit], on_inner=on_inner)
    assert "between backward and step" not in caplog.text
    assert caplog.text.count("values of its own") == (2 if habit == "own entry" else 0)


@pytest.mark.parametrize("habit", [move, lambda optimizer: bool(optimizer.state_dict())], ids=["state", "state_dict"])
def test_a_read_that_races_with_the_step_is_reported_once_per_worker(habit, caplog):
    check(habit=habit, before_step=True)
    assert caplog.text.count("between backward and step") == 2


@pytest.mark.parametrize("habit", EDITS)
@pytest.mark.parametrize("on_inner", [False, True])
def test_an_edit_reaches_the_servers_only_by_a_load(habit, on_inner):
    check(habit=EDITS[habit], on_inner=on_inner, loads=True)
    with pytest.raises(DataError, match=r"load_state_dict\(optimizer.state_dict\(\)\)"):
        check(habit=EDITS[habit], on_inner=on_inner)


@pytest.mark.parametrize("habit", EDITS)
def test_an_edit_on_the_workers_needs_no_load(habit):
    check("workers", habit=EDITS[habit])


@pytest.mark.parametrize("optimizer_on", ["workers", "servers"])
def test_assigned_parameter_groups_take_effect(optimizer_on):
    check(optimizer_on, habit=lower_rate)


def test_a_script_that_leaves_the_state_alone_downloads_nothing(monkeypatch):
    monkeypatch.setattr(ServerUpdate, "state_of", None)
    check(habit=lambda optimizer: None)


def test_an_own_entry_can_change_after_a_load():
    def count_twice(optimizer):
        count(optimizer)
        optimizer.load_state_dict(optimizer.state_dict())
        return count(optimizer)

    check(habit=count_twice)


def test_a_state_dict_of_the_inner_optimizer_outlasts_the_step():
    def keep(optimizer):
        return len(vars(optimizer).setdefault("kept", optimizer.state_dict())["state"][0])

    check(habit=keep, on_inner=True)


def test_an_edit_through_a_tensor_of_an_earlier_step_is_refused():
    def edit_later(optimizer):
        if hasattr(optimizer, "kept"):
            optimizer.kept.data.zero_()
        else:
            optimizer.kept = optimizer.state[weight_of(optimizer)]["exp_avg"]

    with pytest.raises(DataError, match="changed 'exp_avg'"):
        check(habit=edit_later)


def test_state_that_is_set_before_the_first_step_is_refused():
    def seed(optimizer):
        if not hasattr(optimizer, "is_seeded"):
            optimizer.is_seeded = True
            optimizer.state[weight_of(optimizer)]["exp_avg"] = torch.ones(6, 4)

    with pytest.raises(DataError, match="changed 'exp_avg'"):
        check(habit=seed, before_step=True)
