"""State that is equal on all ranks in the even steps must stay equal, whatever the analyses have concluded."""

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import NUM_CLASSES, flat, make_dataset, make_model, with_hpcps, with_torch
from micro_scripts import training
from torch import nn

from hpcps.ddp.checks.tensor_slots import process_objects, slots_of
from hpcps.errors import DataError


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(NUM_CLASSES, dtype=torch.float64))


def train(update, *, num_skipped=0):
    """The ranks are threads of one process, so each shows only its own objects."""

    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        state = {"head": Centering(), "optimizer": optimizer, "step": 0}
        state["loose"] = torch.zeros(NUM_CLASSES, dtype=torch.float64)
        if rank.session is not None:
            rank.session.checks.compare_state(lambda: [*model.modules(), *model.parameters(), *state.values()])
        for x, y in rank.loader(make_dataset(240)):
            optimizer.zero_grad()
            outputs = model(x)
            rank.backward(F.cross_entropy(outputs, y))
            if state["step"] >= num_skipped:
                optimizer.step()
                update(rank, outputs.detach(), state)
            state["step"] += 1
        return flat(model)

    return script


def mean_by_own_size(rank, outputs):
    return rank.total(outputs.sum(0)) / (len(outputs) * rank.size)


def rebinds_a_buffer(rank, outputs, state):
    state["head"].center = 0.9 * state["head"].center + 0.1 * mean_by_own_size(rank, outputs)


def writes_a_tensor(rank, outputs, state):
    state["loose"].lerp_(mean_by_own_size(rank, outputs), 0.1)


def changes_the_optimizer(rank, outputs, state):
    each = next(iter(state["optimizer"].state.values()))
    each["seen"] = each.get("seen", 0.0) + mean_by_own_size(rank, outputs)


@pytest.mark.parametrize(
    ("update", "name"),
    [
        (rebinds_a_buffer, "Centering.center"),
        (writes_a_tensor, r"a tensor of shape \[4\]"),
        (changes_the_optimizer, "the state seen of Adam"),
    ],
)
def test_state_that_follows_the_local_batch_size_ends_the_job(update, name):
    with pytest.raises(DataError, match=f"{name} was equal on all workers, and drifts apart.*--heterogeneous off"):
        with_hpcps(train(update))


def test_the_comparison_waits_for_the_steps_that_a_loss_scaler_skips():
    with pytest.raises(DataError, match="was equal on all workers, and drifts apart"):
        with_hpcps(train(writes_a_tensor, num_skipped=4))


def by_the_pooled_count(rank, outputs, state):
    state["loose"].lerp_(rank.total(outputs.sum(0)) / rank.total(torch.tensor(len(outputs))), 0.1)


def is_local(rank, outputs, state):
    state["loose"].lerp_(outputs.mean(0), 0.1)


def counts_samples(rank, outputs, state):
    state["loose"] += len(outputs)


def adds_up_losses_and_samples(rank, outputs, state):
    state["loose"][0] += 1.3 + 0.001 * rank.index
    state["loose"][1] += len(outputs)


def begins_later(rank, outputs, state):
    if state["step"] > 4:
        is_local(rank, outputs, state)


def rounds_differently(rank, outputs, state):
    by_the_pooled_count(rank, outputs, state)
    state["loose"] *= 1 + 1e-4 * rank.index


@pytest.mark.parametrize(
    "update",
    [by_the_pooled_count, is_local, counts_samples, adds_up_losses_and_samples, begins_later, rounds_differently],
)
def test_state_that_is_right_or_differs_under_torchrun_too_passes(update):
    run = with_hpcps(train(update))
    assert run.is_uneven and not run.warnings
    torch.testing.assert_close(run.results, with_torch(train(update)), atol=1e-9, rtol=0)


def test_an_average_that_moves_to_every_micro_batch_after_the_trial_ends_the_job():
    def follow(state):
        state["average"].lerp_(next(state["model"].parameters()).detach(), 0.1)

    def before_step(rank, drawn, state):
        if not state["step"]:
            state["average"] = torch.zeros_like(next(state["model"].parameters()))
            rank.session.checks.compare_state(lambda: [state["average"]])
        follow(state)

    def after(rank, loss, state):
        if state["step"] >= 2:
            follow(state)

    with pytest.raises(DataError, match=r"a tensor of shape \[12, 6\] was equal on all workers"):
        with_hpcps(training(before_step=before_step, after=after))


@pytest.mark.slow
def test_a_teacher_that_some_micro_batches_update_ends_the_moving_with_a_warning():
    def before_step(rank, drawn, state):
        if not state["step"]:
            state["teacher"] = next(state["model"].parameters()).detach().clone()
            state["frozen"] = [torch.full((size,), 0.5) for size in range(2, 400)]
            rank.session.checks.compare_state(lambda: [state["teacher"], *state["frozen"]])
        state["log"].append(state["count"])

    def after(rank, loss, state):
        if state["count"] % 14 == 0:
            state["teacher"].data.lerp_(next(state["model"].parameters()).data, 0.3)

    run = with_hpcps(training(before_step=before_step, after=after, num_steps=12))
    assert "a tensor of shape [12, 6] was equal on all workers and has begun to differ" in run.warnings
    assert "earlier steps may differ" in run.warnings
    assert [count - log[-2] for _, count, log in run.results] == [8, 8]


def test_a_dataset_of_many_tensors_does_not_crowd_out_the_state():
    average = torch.zeros(3).add_(0.5)
    slots = slots_of([*(torch.rand(8) for _ in range(5000)), average])
    assert len(slots) < 1000 and any(slot.get() is average for slot in slots)


def test_the_objects_of_the_process_are_found():
    model = make_model()
    wanted = [model, torch.ones(2), torch.optim.SGD(model.parameters())]
    assert {id(each) for each in wanted} <= {id(each) for each in process_objects()}


def accumulating(between):
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for number, (x, y) in enumerate(rank.loader(make_dataset(320))):
            model.require_backward_grad_sync = number % 2 == 1
            rank.backward(F.cross_entropy(model(x), y))
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
            else:
                between(model)
        return flat(model)

    return script


@pytest.mark.parametrize(
    ("between", "is_uneven"),
    [
        (lambda model: nn.utils.clip_grad_norm_(model.parameters(), 0.1), False),
        (lambda model: nn.utils.clip_grad_norm_(model.parameters(), 1e6), False),
        (lambda model: [each.grad.data.clamp_(-0.01, 0.01) for each in model.parameters()], False),
        (lambda model: model.zero_grad(set_to_none=False), True),
        (lambda model: [each.grad.norm() for each in model.parameters()], True),
    ],
    ids=["clips", "may clip", "clamps data", "discards", "reads"],
)
def test_a_gradient_that_is_changed_before_its_reduction_is_not_cut(between, is_uneven):
    run = with_hpcps(accumulating(between))
    assert run.is_uneven == is_uneven
    assert ("changes the gradient between the backward passes" in run.warnings) != is_uneven
    torch.testing.assert_close(run.results, with_torch(accumulating(between)), atol=1e-9, rtol=0)


def test_a_script_without_an_optimizer_is_cut_without_delay():
    def script(rank):
        model = rank.wrap(make_model())
        rank.session.checks.compare_state(lambda: [*model.modules()])
        for x, y in rank.loader(make_dataset(128)):
            rank.backward(F.cross_entropy(model(x), y))

    assert with_hpcps(script).is_uneven
