"""A script that uses ``optimizer.state`` gets the result of one process or an error, wherever the optimizer runs."""

from __future__ import annotations

import copy
import io
import pickle
import shutil
import threading
import weakref
from collections import defaultdict
from functools import partial

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, RunConfig
from hpcps.core.settings import nested_layer, resolve
from hpcps.engine.update.on_servers import ServerUpdate
from hpcps.errors import DataError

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


def move_data(optimizer):
    for state in optimizer.state.values():
        state["exp_avg"].data = state["exp_avg"].data.to("cpu", copy=True)


def save_and_load(state_dict):
    file = io.BytesIO()
    torch.save(state_dict, file)
    file.seek(0)
    return torch.load(file, weights_only=True)


def step_plain_optimizer(optimizer):
    model = copy.deepcopy(MODEL)
    plain = torch.optim.Adam(model.parameters())
    saved = optimizer.state_dict()
    is_distributed = isinstance(optimizer, ht.DistributedOptimizer)
    plain.load_state_dict(saved if is_distributed else copy.deepcopy(saved))  # plain optimizers would share tensors
    model(DATA.tensors[0]).sum().backward()
    plain.step()
    return moments(plain.state)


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
    "move data": move_data,
    "torch.save": lambda optimizer: moments(save_and_load(optimizer.state_dict())["state"]),
    "plain optimizer": step_plain_optimizer,
}
EDITS = {
    "own entry": count,
    "in place": halve,
    "clear": lambda optimizer: optimizer.state.clear(),
    "pop": lambda optimizer: bool(optimizer.state.pop(weight_of(optimizer), None)),
    "assign": lambda optimizer: setattr(optimizer, "state", defaultdict(dict)),
}


def train(job, *, habit, on_inner=False, before_step=False):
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
    if job:
        job.finish()
    return model.state_dict(), seen


def check(optimizer_on="servers", **options):
    config = resolve([nested_layer("test", {"sync_mode": "sync", "optimizer_on": optimizer_on})]).config
    results = run_ranks(partial(train, **options), num_workers=2, config=config).results
    torch.testing.assert_close(results, [train(None, **options)] * 2)


@pytest.mark.parametrize("habit", READS)
@pytest.mark.parametrize("on_inner", [False, True])
def test_a_script_reads_the_state_of_the_servers(habit, on_inner):
    check(habit=READS[habit], on_inner=on_inner)


@pytest.mark.parametrize("habit", [move, lambda optimizer: bool(optimizer.state_dict())], ids=["state", "state_dict"])
def test_a_read_that_races_with_the_step_is_refused(habit):
    with pytest.raises(DataError, match="between backward and step.*read it before backward or after step"):
        check(habit=habit, before_step=True)


@pytest.mark.parametrize("habit", EDITS)
@pytest.mark.parametrize("on_inner", [False, True])
def test_an_edit_on_the_servers_is_refused(habit, on_inner):
    with pytest.raises(DataError, match=r"read-only copy.*deepcopy\(optimizer.state_dict\(\)\)"):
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

    with pytest.raises(DataError, match="read-only copy"):
        check(habit=edit_later)


def test_state_that_is_set_before_the_first_step_is_refused():
    def seed(optimizer):
        if not hasattr(optimizer, "is_seeded"):
            optimizer.is_seeded = True
            optimizer.state[weight_of(optimizer)]["exp_avg"] = torch.ones(6, 4)

    with pytest.raises(DataError, match="read-only copy"):
        check(habit=seed, before_step=True)


def saved_entry(optimizer):
    return optimizer.state_dict()["state"][0]


def live_entry(optimizer):
    return optimizer.state[weight_of(optimizer)]


def saved_entry_after_a_read(optimizer):
    live_entry(optimizer)
    return saved_entry(optimizer)


ENTRY_EDITS = {
    "in place": lambda entry: entry["exp_avg"].zero_(),
    "data": lambda entry: entry["exp_avg"].data.zero_(),
    "assign": lambda entry: entry.update(exp_avg=torch.zeros(6, 4)),
}


def edit_entry(optimizer, *, get, edit, delay):
    """Get a parameter's state after the first step; edit and release it ``delay`` steps later."""
    optimizer.num_calls = getattr(optimizer, "num_calls", 0) + 1
    if optimizer.num_calls == 1:
        optimizer.kept = get(optimizer)
    if optimizer.num_calls == 1 + delay:
        edit(optimizer.kept)
        del optimizer.kept


@pytest.mark.parametrize("get", [saved_entry, saved_entry_after_a_read, live_entry])
@pytest.mark.parametrize("edit", ENTRY_EDITS)
@pytest.mark.parametrize("delay", [0, 2])
def test_an_edit_through_a_kept_dictionary_is_refused(get, edit, delay):
    with pytest.raises(DataError, match="read-only copy"):
        check(habit=partial(edit_entry, get=get, edit=ENTRY_EDITS[edit], delay=delay))


@pytest.mark.parametrize("get", [saved_entry, saved_entry_after_a_read, live_entry])
def test_a_copy_that_the_script_has_released_is_freed(get):
    def release(optimizer):
        if not hasattr(optimizer, "reference"):
            optimizer.reference = weakref.ref(get(optimizer)["exp_avg"])
        is_freed[id(optimizer)] = optimizer.reference() is None

    is_freed = {}
    config = resolve([nested_layer("test", {"sync_mode": "sync", "optimizer_on": "servers"})]).config
    run_ranks(partial(train, habit=release), num_workers=2, config=config)
    assert list(is_freed.values()) == [True, True]


def test_every_way_to_write_raises():
    def write(optimizer):
        entry = live_entry(optimizer)
        moment = entry["exp_avg"]
        for edit in (
            lambda: moment.__setitem__((3, 1), 7),
            lambda: moment[3].zero_(),
            lambda: moment.detach().cpu().view(-1).chunk(2)[1].add_(1),
            lambda: torch.ones(6, 4, out=moment),
            lambda: torch._foreach_mul_([moment], 2),
            lambda: setattr(moment, "data", torch.full((6, 4), 5.0)),
            lambda: torch.inference_mode()(moment.zero_)(),
            lambda: entry["step"].fill_(0),
            lambda: entry.__setitem__("step", 9),
            lambda: entry.setdefault("own", 0),
            lambda: entry.pop("step"),
            entry.clear,
        ):
            with pytest.raises(DataError, match="read-only"):
                edit()
        with pytest.raises(ValueError, match="read-only"):
            moment.numpy()[3, 1] = 7
        assert type(moment.clone().zero_()) is type(moment * 2) is torch.Tensor

    with ht.init(optimizer_on="servers") as job:
        weights, _ = train(job, habit=write)
    torch.testing.assert_close(weights, train(None, habit=lambda _: None)[0])


@pytest.mark.parametrize("rebuild", [lambda saved: saved, dict], ids=["as returned", "rebuilt"])
def test_an_unchanged_state_dict_can_be_loaded(rebuild):
    check(habit=lambda optimizer: optimizer.load_state_dict(rebuild(optimizer.state_dict())))


class Holder:
    def __init__(self, optimizer):
        self.state_dict, self.load_state_dict = optimizer.state_dict, optimizer.load_state_dict


def test_registered_objects_that_hold_a_state_dict_resume(tmp_path):
    def work(job):
        model = copy.deepcopy(MODEL)
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters()), model, job)
        loader = ht.DistributedLoader(DATA, 12, job)
        best = {"optimizer": optimizer.state_dict()}
        job.checkpoint(best=best, holder=Holder(optimizer))
        for _ in job.epochs(2):
            best["before"] = optimizer.state_dict()
            for x, y in loader:
                optimizer.zero_grad()
                nn.functional.mse_loss(model(x), y).backward()
                optimizer.step()
            best["optimizer"] = optimizer.state_dict()
        return model.state_dict(), best["before"]["state"], best["optimizer"]["state"]

    config = RunConfig(optimizer_on="servers", checkpoint=CheckpointConfig(dir=str(tmp_path), every="6"))
    whole = run_ranks(work, num_workers=1, config=config).results
    shutil.rmtree(tmp_path / "step-00000008")
    resumed = run_ranks(work, num_workers=1, config=config)
    assert len(resumed.of_event("step")) == 2
    torch.testing.assert_close(resumed.results, whole, rtol=0, atol=0)


def test_an_edited_copy_of_the_state_dict_can_be_loaded():
    def reset(optimizer):
        saved = copy.deepcopy(optimizer.state_dict())
        saved["state"][0]["exp_avg"].zero_()
        optimizer.load_state_dict(saved)

    check(habit=reset)


def test_the_final_state_has_the_steps_that_other_groups_made_after_a_read():
    has_read = threading.Event()

    def work(job):
        model = copy.deepcopy(MODEL)
        optimizer = ht.DistributedOptimizer(torch.optim.Adam(model.parameters()), model, job)
        for x, y in ht.DistributedLoader(DATA, len(DATA), job):
            nn.functional.mse_loss(model(x), y).backward()
            assert job.is_first or has_read.wait(60)
            optimizer.step()
            live_entry(optimizer)
            has_read.set()
        job.finish()
        return moments(optimizer.state_dict()["state"])

    config = resolve([nested_layer("test", {"sync_mode": "async"})]).config
    first, last = run_ranks(work, num_workers=2, config=config).results
    torch.testing.assert_close(first, last, rtol=0, atol=0)


@pytest.mark.parametrize("num_workers", [0, 1, 2], ids=["one process", "one worker", "two workers"])
def test_a_script_may_keep_its_state_dicts(num_workers):
    def keep(optimizer):
        vars(optimizer).setdefault("kept", []).append(optimizer.state_dict())

    work = partial(train, habit=keep)
    config = resolve([nested_layer("test", {"sync_mode": "sync", "optimizer_on": "servers"})]).config
    if num_workers:
        result = run_ranks(work, num_workers=num_workers, config=config).results[0]
    else:
        with ht.init(optimizer_on="servers") as job:
            result = work(job)
    torch.testing.assert_close(result, work(None))


def test_saving_without_steps_keeps_only_the_last_copy():
    def count_copies(optimizer):
        references = [weakref.ref(saved_entry(optimizer)["exp_avg"]) for _ in range(3)]
        return len({id(each()) for each in references if each() is not None})

    check(habit=count_copies)


@pytest.mark.parametrize("get", [saved_entry, live_entry])
def test_an_edit_of_a_tensor_that_is_then_freed_is_refused(get):
    def get_tensor(optimizer):
        return get(optimizer)["exp_avg"]

    with pytest.raises(DataError, match="read-only copy"):
        check(habit=partial(edit_entry, get=get_tensor, edit=lambda tensor: tensor.data.zero_(), delay=2))
