"""A DDP script in hybrid mode: its gradients, when its groups wait for each other, and when they merge."""

from __future__ import annotations

import contextlib
import copy
import pickle
import threading
from functools import partial

import pytest
import torch
from ddp_ranks import _rank, flat, make_dataset, make_model, with_hpcps, with_torch
from position_optimizers import DualAveraging, WithMasterWeights
from torch import nn
from torch.nn import functional

from hpcps.worker import pauses

CAPACITY = {"prior": [3, 3, 1, 1], "rebalance": False, "warmup_steps": 1000}
run = partial(with_hpcps, num_workers=4, sync_mode="hybrid", sync_group_size=2, local_steps=4, capacity=CAPACITY)
AT_ONCE = {"local_steps": 1, "merge": {"max_delay_frac": 0}}


def train(rank, *, num_steps=24, loss=functional.cross_entropy, after_step=lambda rank, model, number: None, **options):
    """It stops by a count of steps, so no loader ends."""
    model = rank.wrap(options.pop("module", None) or make_model())
    optimizer = options.get("optimizer", partial(torch.optim.SGD, lr=0.05))(model.parameters())
    batches = iter(rank.loader(make_dataset(32 * num_steps + 200)))
    for number in range(num_steps):
        x, y = next(batches)
        optimizer.zero_grad()
        rank.backward(loss(model(x), y))
        optimizer.step()
        after_step(rank, model, number)
    return model


def unwatched(model):
    """The parameters, without a call that hpcps notices."""
    return torch.cat([each.detach().flatten() for layer in model.module for each in layer._parameters.values()])


def groupings(found):
    return [[len(group) for group in event["groups"]] for event in found.outcome.of_event("grouping")]


def ignoring(outputs, targets):
    return functional.cross_entropy(outputs, targets.where(targets > 0, -100), reduction="sum") / 8


@pytest.mark.slow
@pytest.mark.parametrize("loss", [functional.cross_entropy, ignoring], ids=["mean", "sum"])
def test_a_period_of_one_without_delay_equals_torchrun_under_plain_sgd(loss):
    found = run(lambda rank: flat(train(rank, loss=loss, num_steps=40)), **AT_ONCE)
    assert groupings(found) == [[2, 2]] and found.is_uneven
    for params in found.results:
        expected = (
            with_torch(lambda rank: flat(train(rank, loss=loss, num_steps=40)), 4)[0]
            if params is found.results[0]
            else found.results[0]
        )
        torch.testing.assert_close(params, expected, rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [WithMasterWeights, DualAveraging])
def test_an_optimizer_that_computes_the_parameters_from_its_state_keeps_the_merges(kind):
    def script(rank):
        return flat(train(rank, optimizer=kind))

    found = run(script, **AT_ONCE)
    assert groupings(found) == [[2, 2]]
    torch.testing.assert_close(found.results[0], with_torch(script, 4)[0], rtol=0, atol=1e-9)


class ByHand:
    """Plain SGD without an optimizer, which zeroes gradients in place."""

    def __init__(self, params):
        self.params = list(params)

    def zero_grad(self):
        for param in self.params:
            if param.grad is not None:
                param.grad.zero_()

    def step(self):
        for param in self.params:
            param.data.sub_(param.grad, alpha=0.05)


@pytest.mark.slow
def test_an_update_by_hand_gets_the_gradients_that_an_optimizer_gets():
    in_step = partial(run, merge={"max_delay_frac": 0})
    by_hand = in_step(lambda rank: flat(train(rank, optimizer=ByHand, num_steps=40)))
    by_optimizer = in_step(lambda rank: flat(train(rank, num_steps=40)))
    assert groupings(by_hand) == [[2, 2]] and by_hand.is_uneven
    torch.testing.assert_close(by_hand.results[0], by_optimizer.results[0], rtol=0, atol=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("others", ["end", "wait at a collective"])
def test_the_model_that_only_the_first_rank_reads_after_its_loop_is_the_merged_one(others):
    def script(rank):
        model = train(
            rank, optimizer=partial(torch.optim.Adam, lr=0.01), after_step=lambda rank, *_: rank.total(torch.ones(1))
        )
        before = unwatched(model)
        if rank.index == 0:
            model.state_dict()
        if others != "end":
            rank.total(torch.ones(1))
        return before, model

    found = run(script)
    before, after = [each for each, _ in found.results], [unwatched(model) for _, model in found.results]
    assert torch.equal(before[0], before[1]) and not torch.equal(before[0], before[2])
    assert all(torch.equal(each, after[0]) for each in after)
    mean = 0.75 * before[0] + 0.25 * before[2]
    assert (after[0] - mean).norm() < 0.5 * (before[2] - mean).norm()
    assert "the groups wait for each other in every step, because the script calls a collective at" in found.notes


READS = {
    "state_dict": lambda model: model.state_dict(),
    "state_dict of a part": lambda model: model.module[0].state_dict(),
    "state_dict of a wrapper": lambda model: nn.ModuleList([model]).state_dict(),
    "pickle": lambda model: pickle.dumps(model.module),
    "deepcopy": lambda model: copy.deepcopy(model.module),
    "eval": lambda model: model.eval().train(),
    "train(mode=False)": lambda model: model.train(mode=False).train(),
    "to": lambda model: model.to("cpu"),
    "forward": torch.no_grad()(lambda model: model(torch.zeros_like(model.module[0].weight))),
    "forward of the module": torch.no_grad()(lambda model: model.module(torch.zeros_like(model.module[0].weight))),
}


@pytest.mark.slow
@pytest.mark.parametrize(("read", "num_readers"), [*((read, 4) for read in READS), ("state_dict", 1), ("eval", 1)])
def test_a_read_from_the_same_line_after_consecutive_steps_gets_the_merged_model(read, num_readers):
    def script(rank):
        seen = []

        def after_step(rank, model, number):
            if number >= 18:
                if rank.index < num_readers:
                    READS[read](model)
                if num_readers == 1:
                    rank.total(torch.ones(1))
            seen.append(unwatched(model))

        train(rank, after_step=after_step)
        return torch.stack(seen)

    found = run(script)
    assert not torch.equal(found.results[0][17], found.results[3][17])
    assert all(torch.equal(each[18:], found.results[0][18:]) for each in found.results)
    assert found.warnings.count("the groups merge in every step") == 1


@pytest.mark.slow
def test_parameters_merges_after_a_break_but_not_for_a_moving_average():
    def script(rank):
        seen = []

        def after_step(rank, model, number):
            for _ in range(2 if number == 5 else 1):  # once more for a log
                list(model.parameters())
            seen.append(unwatched(model))

        return seen, flat(train(rank, num_steps=30, after_step=after_step))

    found = run(script)
    (first, merged), *_, (last, _) = found.results
    assert not any(map(torch.equal, first[17:], last[17:]))
    assert all(torch.equal(each, merged) for _, each in found.results)


@pytest.mark.slow
def test_the_end_of_a_loader_merges():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        for x, y in rank.loader(make_dataset(500)):
            optimizer.zero_grad()
            rank.backward(functional.cross_entropy(model(x), y))
            optimizer.step()
        return unwatched(model)

    found = run(script)
    assert groupings(found) == [[2, 2]]
    assert all(torch.equal(each, found.results[0]) for each in found.results)


def accumulate(rank, *, num_batches, skips_sync):
    """Returns the model and the norm of each step's gradient."""
    model = rank.wrap(make_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    norms = []
    for number, (x, y) in enumerate(rank.loader(make_dataset(32 * num_batches)), 1):
        with model.no_sync() if skips_sync and number % 4 else contextlib.nullcontext():
            rank.backward(functional.cross_entropy(model(x), y) / 4)
        if number % 4 == 0:
            norms.append(model.module[0].weight.grad.norm())
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return unwatched(model), torch.stack(norms)


@pytest.mark.slow
@pytest.mark.parametrize("skips_sync", [True, False], ids=["no_sync", "every backward reduces"])
def test_accumulated_gradients_have_the_scale_of_torchrun(skips_sync):
    script = partial(accumulate, num_batches=40, skips_sync=skips_sync)
    expected, expected_norms = with_torch(script, 4)[0]
    found = run(script, **AT_ONCE)
    assert groupings(found) == [[2, 2]] and found.is_uneven
    torch.testing.assert_close(found.results[0][0], expected, rtol=0, atol=1e-9)
    assert (found.results[0][1] / expected_norms).median() == pytest.approx(1, abs=0.3)


@pytest.mark.slow
def test_a_loader_that_ends_between_two_steps_merges():
    found = run(partial(accumulate, num_batches=42, skips_sync=True), local_steps=8)
    assert all(torch.equal(params, found.results[0][0]) for params, _ in found.results)


@pytest.mark.slow
def test_a_read_after_a_collective_of_some_ranks_merges():
    def script(rank):
        alone = _rank(torch.distributed.HashStore(), 0, 1)
        model = train(rank, num_steps=22)
        alone.total(torch.ones(1))
        model.state_dict()
        return unwatched(model)

    found = run(script)
    assert all(torch.equal(each, found.results[0]) for each in found.results)


@pytest.mark.slow
def test_a_read_between_forward_and_backward_warns_that_it_does_not_merge():
    def script(rank):
        model = train(rank, num_steps=22)
        model(make_dataset(8).tensors[0])
        model.state_dict()

    assert "has saved its group's parameters, not the merged model" in run(script).warnings


@pytest.mark.slow
@pytest.mark.parametrize("group_size", [1, 2])
def test_weights_that_one_rank_swaps_in_to_save_them_are_not_merged(group_size):
    saved = []

    def save_average(rank, model, number):
        if number % 10 == 9 and rank.index == 0:
            params = list(model.parameters())
            kept = [param.detach().clone() for param in params]
            for param in params:
                param.data.fill_(100)
            saved.extend(each.clone() for each in model.state_dict().values())
            for param, values in zip(params, kept, strict=True):
                param.data.copy_(values)
        if number % 10 == 9:
            rank.total(torch.ones(1))

    found = run(lambda rank: flat(train(rank, num_steps=35, after_step=save_average)), sync_group_size=group_size)
    assert all((each == 100).all() for each in saved)
    assert found.results[0].abs().max() < 2


@pytest.mark.slow
def test_groups_that_become_one_continue_with_one_optimizer_state_and_loss_scale():
    def script(rank):
        module = make_model().float()
        optimizer = torch.optim.Adam(module.parameters(), lr=0.01)
        scaler = torch.amp.GradScaler("cpu", init_scale=64.0)
        for is_first in (True, False):
            model = rank.wrap(module)
            for x, y in rank.loader(make_dataset(32 * 24)):
                optimizer.zero_grad()
                rank.backward(scaler.scale(functional.cross_entropy(model(x.float()), y)))
                scaler.step(optimizer)
                scaler.update()
            if is_first and rank.index >= 2:
                scaler.update(32.0)  # as after an overflow in the second group
        return unwatched(model)

    found = run(script)
    assert all(torch.equal(each, found.results[0]) for each in found.results)


@pytest.mark.slow
def test_an_optimizer_that_steps_copies_of_the_parameters_keeps_one_group():
    def script(rank):
        model = rank.wrap(make_model())
        copies = [param.detach().clone() for param in model.parameters()]
        optimizer = torch.optim.SGD(copies, lr=0.05)
        for x, y in rank.loader(make_dataset(500)):
            model.zero_grad()
            rank.backward(functional.cross_entropy(model(x), y))
            for param, own in zip(model.parameters(), copies, strict=True):
                own.grad = param.grad
            optimizer.step()
            for param, own in zip(model.parameters(), copies, strict=True):
                param.data.copy_(own)
        return flat(model)

    found = run(script)
    assert "the script's optimizer steps copies of the parameters" in found.warnings
    torch.testing.assert_close(found.results[3], with_torch(script, 4)[0], rtol=0, atol=1e-9)


@pytest.mark.slow
def test_groups_do_not_wait_for_each_other_and_clipping_or_a_teacher_does_not_merge():
    teacher = make_model()
    is_ahead = threading.Event()

    def after_step(rank, model, number):
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        model.train()
        with torch.no_grad():
            teacher.eval()(make_dataset(8).tensors[0])
            copy.deepcopy(teacher).state_dict()
        if number == 28 and rank.index == 0:
            is_ahead.set()
        if number == 25 and rank.index == 3:
            assert is_ahead.wait(25)

    def script(rank):
        return unwatched(train(rank, num_steps=30, after_step=after_step))

    found = run(script, local_steps=16, capacity={"prior": [1] * 4, "rebalance": False, "warmup_steps": 1000})
    assert not torch.equal(found.results[0], found.results[3])
    assert "wait for each other" not in found.notes


@pytest.mark.slow
def test_the_log_says_that_rows_move_between_groups_of_unequal_speed():
    assert "whose paired workers wait for each other" in run(train, local_steps=16).notes


@pytest.mark.slow
@pytest.mark.parametrize("max_delay_frac", [0, 0.5])
def test_ranks_that_read_while_others_train_get_the_last_merged_model(max_delay_frac):
    def script(rank, readers):
        def save(rank, model, number):
            if number == 15 and rank.index in readers:
                own = unwatched(model)
                saved[rank.index] = own, torch.cat([each.flatten() for each in model.state_dict().values()])

        return flat(train(rank, after_step=save))

    saved = {}
    same = partial(run, merge={"max_delay_frac": max_delay_frac})
    found = same(partial(script, readers=(0, 2)))
    assert "it gets the last merged model" in found.notes
    assert not torch.equal(saved[0][0], saved[2][0]) and not torch.equal(*saved[0])
    if not max_delay_frac:  # otherwise timing decides when a group takes a response
        assert torch.equal(saved[0][1], saved[2][1])
        assert torch.equal(found.results[0], same(partial(script, readers=())).results[0])


@pytest.mark.slow
def test_a_reader_does_not_wait_forever_for_ranks_that_wait_for_it(monkeypatch):
    monkeypatch.setattr(pauses, "_MERGE_WAIT_S", 0.1)
    is_saved = threading.Event()

    def script(rank):
        model = train(rank)
        if rank.index == 0:
            model.state_dict()
            is_saved.set()
        assert is_saved.wait(25)

    assert "the other workers have neither trained nor ended" in run(script).warnings


@pytest.mark.slow
def test_a_reader_for_which_the_others_wait_in_every_step_waits_long_only_once(monkeypatch):
    monkeypatch.setattr(pauses, "_MERGE_WAIT_S", 0.1)
    saved = threading.Barrier(4, timeout=25)

    def after_step(rank, model, number):
        if number >= 18:
            if rank.index == 0:
                model.state_dict()
                monkeypatch.setattr(pauses, "_MERGE_WAIT_S", 60.0)
            saved.wait()

    found = run(lambda rank: train(rank, after_step=after_step))
    assert found.warnings.count("the other workers have neither trained nor ended") == 1


@pytest.mark.slow
def test_the_broadcast_of_buffers_warns_that_it_couples_the_groups():
    found = run(lambda rank: train(rank, module=make_model(nn.BatchNorm1d(12))))
    assert "because a forward pass runs a collective, as for DDP's broadcast_buffers=True" in found.notes


@pytest.mark.slow
def test_a_second_model_merges_the_first_and_ends_the_local_steps():
    def script(rank):
        second = make_model()  # not between the two: it takes a lock that all threads share
        first = train(rank, num_steps=12)
        return first, unwatched(train(rank, num_steps=12, module=second))

    found = run(script)
    assert "hybrid mode runs as one group, like sync mode: the script trains several models" in found.warnings
    assert all(torch.equal(unwatched(first), unwatched(found.results[0][0])) for first, _ in found.results)
    assert all(torch.equal(second, found.results[0][1]) for _, second in found.results)


def test_a_model_that_keeps_its_own_reduction_stays_one_group():
    def script(rank):
        model = rank.wrap(make_model(), static_graph=True)
        for x, y in rank.loader():
            rank.backward(functional.cross_entropy(model(x), y))

    found = run(script)
    assert groupings(found) == []
    assert "hybrid mode runs as one group, like sync mode: the model has static_graph=True" in found.warnings


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.factor = 1

    def forward(self, values):
        return values * self.factor


@pytest.mark.parametrize("by_rank", [False, True])
def test_groups_with_other_parameters_serve_a_module_unless_it_depends_on_its_rank(by_rank):
    def script(rank):
        def switch(rank, model, number):
            if number == 9:
                model.module[1].factor = 2 + by_rank * rank.index

        train(rank, module=make_model(Scaled()), after_step=switch)
        return {each.title for each in rank.session._offload.modules.served.values()}

    found = run(script, local_steps=64)
    assert groupings(found) == [[2, 2]] and (by_rank or found.ranks[0].sizes[-1] > 8)
    assert found.results[0] == (set() if by_rank else {"Sequential"})
    assert ("Sequential gives other outputs on other workers" in found.warnings) == by_rank
