"""Local steps respect what a script does to its weights, in native scripts and in DDP scripts."""

from __future__ import annotations

import contextlib
import math
import shutil
import threading
from functools import partial

import pytest
import torch
from faults import Faults
from local_write_scripts import DILOCO, EVEN, NUM_STEPS, SETTINGS, Script, ddp, final, native
from ranks import run_ranks
from torch import nn
from torch.nn.functional import cross_entropy

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.engine.model.write_watch import WriteWatch
from hpcps.policy import window
from hpcps.server import state_machine
from hpcps.server.parts import ServerParts

pytestmark = pytest.mark.slow
AT_ONCE = {"local_steps": 1, "merge": {"max_delay_frac": 0}}
TOPK = {"compression": {"rules": ["*=topk:0.2"], "responses": "on"}, "dtype": torch.float32}


both = pytest.mark.parametrize("run", [native, ddp])


# --- assignments ---------------------------------------------------------------------------------------


def roll_back(script, number, *, at=14):
    if number == at:
        for param, values in zip(script.params, list(script.initial.values())[1:], strict=True):
            param.data.copy_(values)
        script.optimizer.param_groups[0]["lr"] = 0.0


@both
@pytest.mark.parametrize(("rate", "changes"), [(5.0, TOPK), (math.nan, {})], ids=["compressed", "from NaN"])
def test_a_rollback_while_merges_are_in_flight_holds_exactly(run, rate, changes):
    def after_step(script, number):
        if number == 7:
            script.optimizer.param_groups[0]["lr"] = rate
        roll_back(script, number)

    scripts = run(after_step, **changes)
    for script in scripts:
        assert all(torch.equal(each, script.history[0]) for each in [*script.history[14:], final(scripts)])


@pytest.mark.parametrize(
    "changes",
    [{}, {"compression": {"rules": ["*=fp16"]}, "dtype": torch.float32}, {"faults": Faults(seed=1)}],
    ids=["plain", "compressed", "migrated"],
)
def test_a_stalled_groups_late_rollback_keeps_the_other_groups_newer_steps(monkeypatch, changes):
    monkeypatch.setattr(state_machine, "_ASSIGN_WAIT_S", 0.0)
    monkeypatch.setattr(state_machine, "_ASSIGN_WAIT_PERIODS", 0)
    monkeypatch.setattr(window, "_stuck_s", lambda _: 0.01)
    is_ahead = threading.Event()
    has_moved = threading.Event()
    receive_shard = ServerParts._receive_shard

    def receive_and_tell(*args, **kwargs):
        has_moved.set()
        return receive_shard(*args, **kwargs)

    monkeypatch.setattr(ServerParts, "_receive_shard", receive_and_tell)

    def after_step(script, number):
        stalls = script.index >= 2
        if number == 1 and stalls:
            assert is_ahead.wait(60)
            script.optimizer.param_groups[0]["lr"] = 50.0
        roll_back(script, number, at=3)
        if not stalls:
            script.optimizer.param_groups[0]["lr"] = 0.1 * (number < 6)
        if number == 8:
            if "faults" in changes:
                script.job.use_servers([1])
                assert has_moved.wait(60)
            is_ahead.set()

    scripts = native(after_step, **AT_ONCE, **changes)
    trained = scripts[0].history[7]
    assert (trained - scripts[0].history[0]).abs().max() > 0.01
    torch.testing.assert_close(final(scripts), trained, atol=1e-3, rtol=0)


def test_a_rollback_holds_across_migration_and_lost_messages():
    def after_step(script, number):
        if script.index == 0 and number % 2:
            script.job.use_servers([number // 2 % 2])
        roll_back(script, number)

    faults = Faults(seed=1, delay_s=0.002, drop_frac=0.2, repeat_frac=0.3)
    scripts = native(after_step, faults=faults, window={"deadline": "fixed", "fixed_s": 0.0001})
    assert torch.equal(final(scripts), scripts[0].history[0])


def test_a_checkpoint_holds_a_rollback_without_the_old_momentum(tmp_path):
    def after_step(script, number):
        roll_back(script, number, at=10)
        if number == 10:
            script.optimizer.param_groups[0]["lr"] = 1e-9

    initial = native(after_step, folder=tmp_path)[0].history[0]
    for each in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(each)
    scripts = native(lambda *_: None, folder=tmp_path)
    assert 0 < len(scripts[0].history) < NUM_STEPS
    torch.testing.assert_close(final(scripts), initial, rtol=0, atol=1e-7)


def test_weights_that_the_first_worker_loads_during_training_reach_all_as_in_sync_mode():
    def after_step(script, number):
        if number == 14:
            script.optimizer.param_groups[0]["lr"] = 0.0
            if script.index == 0:
                script.model.load_state_dict(script.initial)

    scripts = native(after_step)
    torch.testing.assert_close(final(scripts), scripts[0].history[0], rtol=0, atol=1e-12)


@both
def test_a_clamp_and_a_mask_that_begin_late_hold_in_every_step(run):
    def after_step(script, number):
        if number >= 10:
            script.params[0].data.clamp_(-0.125, 0.125)[3] = 0

    scripts = run(after_step, **TOPK)
    for values in [*scripts[0].history[10:], *scripts[3].history[10:], final(scripts)]:
        assert values[:72].abs().max() <= 0.125 and not values[18:24].any()


@both
def test_a_linear_write_in_every_step_equals_sync_mode_with_a_period_of_one(run):
    def decay(script, number):
        for param in script.params[1:]:
            param.data.mul_(0.9)

    expected = run(decay, sync_mode="sync", sync_group_size=0, local_steps="auto", merge={}, **EVEN)
    torch.testing.assert_close(final(run(decay, **AT_ONCE)), final(expected), rtol=0, atol=1e-9)


@both
def test_an_average_that_is_swapped_in_and_back_leaves_no_trace(run):
    def swap(script, number):
        if number == 14:
            kept = [param.data for param in script.params]
            for param in script.params:
                param.data = torch.full_like(param, 100)
            script.model.eval().train()
            assert (script.values() == 100).all()
            for param, values in zip(script.params, kept, strict=True):
                param.data = values

    scripts = run(swap)
    assert max(each.abs().max() for each in [*scripts[3].history, final(scripts)]) < 2


@both
def test_a_frozen_parameter_stays_at_the_groups_mean_until_it_is_unfrozen(run):
    unfreezing = threading.Barrier(4)

    def after_step(script, number):
        if number == 21:  # a group that lags would rightly merge the steps of one that trains the parameter again
            unfreezing.wait(60)
        script.params[0].requires_grad_(not 8 <= number < 21)

    scripts = run(after_step, **TOPK, **EVEN)
    mean = (scripts[0].history[8] + scripts[3].history[8])[:72] / 2
    settled = scripts[0].history[13][:72]
    torch.testing.assert_close(settled, mean)
    assert all(torch.equal(each[:72], settled) for script in scripts for each in script.history[13:21])
    assert not torch.equal(final(scripts)[:72], settled)


def test_the_outer_momentum_leaves_a_parameter_that_a_new_optimizer_lacks():
    def after_step(script, number):
        if number == 8:
            script.optimizer = torch.optim.Adam(script.params[1:], lr=0.01)

    scripts = ddp(after_step, merge=DILOCO | {"max_delay_frac": 0}, **EVEN)
    assert torch.equal(final(scripts)[:72], scripts[0].history[12][:72])


def test_groups_keep_the_same_turns_if_one_skips_a_step():
    def after_step(script, number):
        script.skips = number == 5 and script.index > 1
        script.params[0].data.mul_(0.99)
        script.job.mean(1.0)

    scripts = native(after_step, comm={})
    assert torch.equal(scripts[0].history[21], scripts[3].history[21])


@both
def test_a_frozen_weight_into_which_the_script_merges_an_adapter_gets_the_groups_mean(run):
    def after_step(script, number):
        if number % 7 == 0:
            script.model.frozen.data += script.params[2].data
            script.params[2].data.zero_()
            script.own = script.model.frozen.clone()

    scripts = run(after_step, **EVEN)
    final(scripts)
    assert not torch.equal(scripts[0].own, scripts[3].own)
    torch.testing.assert_close(scripts[0].model.frozen.data, (scripts[0].own + scripts[3].own) / 2)


def train_linear(before_batch=lambda *_: None, before_step=lambda model: None, **changes):
    """Return the distinct final values of weights that each step lowers by 1."""

    def worker(job):
        model = nn.ParameterList([torch.zeros(300), torch.zeros(300)])
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
        for step, x in enumerate(ht.DistributedLoader(torch.ones(8 * NUM_STEPS, 300), 8, job)):
            before_batch(job, model, optimizer, step)
            optimizer.zero_grad()
            model.requires_grad_(True)
            (x * (model[0] + model[1])).sum(1).mean().backward()
            before_step(model)
            optimizer.step()
        job.finish()
        return torch.cat(list(model)).detach()

    config = resolve([nested_layer("test", SETTINGS | EVEN | changes)]).config
    return torch.cat(run_ranks(worker, num_workers=4, config=config).results).unique().tolist()


def test_parameters_that_are_frozen_between_backward_and_step_are_trained():
    changes = {"merge": {}, "staleness": {"decay": "none"}}  # a group that lags must keep its whole change
    assert train_linear(before_step=lambda model: model.requires_grad_(False), **changes) == [-NUM_STEPS]


def test_a_write_of_every_step_that_changes_a_tensor_in_one_group_only_keeps_the_other_groups_steps():
    def before_batch(job, model, optimizer, step):
        optimizer.param_groups[0]["lr"] = float(job.worker_index >= 2 and step >= 8)
        model[0].data[0] += 2**-10
        model[1].data[0] += 2**-10 * (step == 14 and job.worker_index < 2)

    found = train_linear(before_batch, merge={"max_delay_frac": 0})
    assert found == pytest.approx([-(NUM_STEPS - 8) / 2] * len(found), abs=0.05)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("write", [lambda part: part.copy_(part.flip(0)), torch.Tensor.neg_])
def test_a_write_that_keeps_the_sum_of_a_block_is_found(dtype, write):
    values = torch.arange(1, 601, dtype=dtype)
    watch = WriteWatch([values, torch.zeros(0, dtype=dtype)])
    write(values[:2])
    assert list(watch.changed()) == [0]


# --- groups of three -----------------------------------------------------------------------------------


THREES = {"num_workers": 6, "sync_group_size": 3, "capacity": SETTINGS["capacity"] | {"prior": [3, 3, 3, 1, 1, 1]}}


class Sharpness(Script):
    """SAM. ``restore`` is how it removes the perturbation, which ``is_local`` takes from each rank's own gradient."""

    def __init__(self, *args, restore, is_local=False):
        super().__init__(*args)
        self.restore = restore
        self.is_local = is_local

    def train(self, model, batches, after_step, backward=torch.Tensor.backward):
        for x, y in batches:
            self.optimizer.zero_grad()
            with model.no_sync() if self.is_local else contextlib.nullcontext():
                backward(cross_entropy(model(x), y))
            self.history.append(self.values())
            norm = torch.stack([param.grad.norm() for param in self.params]).norm()
            kept = [(param, param.data.clone(), 0.05 * param.grad / norm) for param in self.params]
            for param, _, offset in kept:
                param.detach().add_(offset)
            self.optimizer.zero_grad()
            backward(cross_entropy(model(x), y))
            # A merge follows the groups' first step at once, when its rounding cannot be told from a single write.
            is_first = self.is_local and len(self.history) <= 2
            for param, values, offset in kept:
                if self.restore == "subtract" and not is_first:
                    param.detach().sub_(offset)
                else:
                    param.data = values
            self.optimizer.step()


@pytest.mark.parametrize(("run", "is_local"), [(native, False), (ddp, False), (ddp, True)])
def test_sam_keeps_the_merges_and_merges_no_perturbation(run, is_local):
    run = partial(run, None, kind=partial(Sharpness, restore="rebind", is_local=is_local), **THREES)
    expected = run(sync_mode="sync", sync_group_size=0, local_steps="auto", merge={}, **EVEN)[0].values()
    exact = final(run(merge={"max_delay_frac": 0}))
    scripts = run(merge={"max_delay_frac": 0}, kind=partial(Sharpness, restore="subtract", is_local=is_local))
    moved = (expected - scripts[0].history[0]).norm()
    histories = [torch.stack(each.history) for each in scripts]
    assert (exact - expected).norm() < 0.05 * moved
    torch.testing.assert_close(final(scripts), exact, rtol=0, atol=1e-12)
    for index, history in enumerate(histories):
        torch.testing.assert_close(history, histories[index // 3 * 3], rtol=0, atol=1e-12)


def clamp(script, number):
    for param in script.params:
        param.data.clamp_(-0.125, 0.125)


@both
def test_a_clamp_after_every_step_holds_in_groups_of_three(run):
    scripts = run(clamp, **THREES, **TOPK)
    assert not torch.equal(torch.stack(scripts[0].history), torch.stack(scripts[3].history))
    for index, script in enumerate(scripts):
        assert torch.equal(torch.stack(script.history), torch.stack(scripts[index // 3 * 3].history))
        assert torch.stack([*script.history[1:], final(scripts)]).abs().max() <= 0.125


@both
def test_a_rollback_holds_in_groups_of_three(run):
    scripts = run(partial(roll_back, at=10), **THREES, **TOPK)
    assert torch.equal(final(scripts), scripts[0].history[0])


@pytest.mark.parametrize("resumed_as", [THREES, {}], ids=["the same groups", "other groups"])
@pytest.mark.parametrize("write", [clamp, partial(roll_back, at=11)], ids=["clamp", "rollback"])
def test_a_resume_has_the_write_that_followed_the_checkpoints_step(tmp_path, write, resumed_as):
    initial = native(write, folder=tmp_path, **THREES, **TOPK)[0].history[0]
    for each in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(each)
    scripts = native(write, folder=tmp_path, **resumed_as, **TOPK)
    assert 0 < len(scripts[0].history) < NUM_STEPS
    seen = torch.stack([*scripts[0].history, *scripts[-1].history, final(scripts)])
    assert seen.abs().max() <= 0.125 if write is clamp else (seen == initial).all()
