"""What any moved micro-batch does to long-lived state is reported, also inside the model and in the last step."""

import pytest
import torch
from ddp_ranks import make_dataset, make_model, with_hpcps, with_torch
from micro_scripts import compare, plain, training
from torch import nn

from hpcps.ddp.checks.tensor_slots import Census
from hpcps.ddp.micro.state_watch import StateWatch

LATE = 11
"""No probe falls on this step."""


class Stateful(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(12, dtype=torch.float64))
        self.register_buffer("unused", torch.full((3,), torch.nan))
        self.teacher = nn.Parameter(torch.zeros(300, 12, dtype=torch.float64), requires_grad=False)
        self.count = 0
        self.outputs = []
        self.effect = None

    def forward(self, x):
        if self.effect is not None:
            self.effect(self, x.detach().mean(0))
        return x


def script(effect, *, step=LATE, place=1, num_steps=LATE + 1, dtype=torch.float64):
    """The effect runs inside the model, in one micro-batch of one step."""

    def before_step(rank, drawn, state):
        state["log"].append(state["count"])
        state["drawn"] = [each["x"] for each in drawn]
        if not state["step"]:
            loose = torch.zeros(12, dtype=dtype)
            state["model"].module[1].hidden = (loose,)
            if rank.session is not None:
                rank.session.checks.compare_state(lambda: [loose, *state["drawn"]])

    def loss_of(rank, model, batch, state):
        is_due = (state["step"], state["count"] - state["log"][-1]) == (step, place)
        model.module[1].effect = effect if is_due else None
        return plain(rank, model, batch, state)

    return training(loss_of, before_step=before_step, middle=[Stateful], num_steps=num_steps)


WRITES = {
    "buffer": (lambda layer, mean: layer.center.lerp_(mean, 0.1), "Stateful.center"),
    "buffer by data": (lambda layer, mean: layer.center.data.lerp_(mean, 0.1), "Stateful.center"),
    "one element": (lambda layer, mean: layer.teacher[7, 3].add_(1), "Stateful.teacher"),
    "parameter by data": (lambda layer, mean: layer.teacher.data.add_(mean), "Stateful.teacher"),
}


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, 2])
@pytest.mark.parametrize("name", WRITES)
def test_a_write_in_one_micro_batch_of_the_last_step_is_named(name, place):
    effect, tensor = WRITES[name]
    run = with_hpcps(script(effect, place=place))
    assert f"updates {tensor} (in the loop at " in run.warnings and "earlier steps may differ" in run.warnings


@pytest.mark.slow
def test_a_write_that_no_trial_sees_again_ends_the_moving():
    run = with_hpcps(script(WRITES["buffer by data"][0], step=4, num_steps=9))
    assert "updates Stateful.center" in run.warnings
    assert [count - log[5] for _, count, log in run.results] == [16, 16]


@pytest.mark.slow
def test_a_write_in_an_untraced_micro_batch_of_the_trial_keeps_all_in_place():
    run, counts = compare(script(WRITES["buffer"][0], step=1, place=2, num_steps=7))
    assert counts[0] == counts[1] and "updates Stateful.center" in run.warnings


DOUBTS = {
    "center": lambda layer, mean: setattr(layer, "center", layer.center + mean),
    "teacher": lambda layer, mean: setattr(layer.teacher, "data", layer.teacher + mean),
    "created": lambda layer, mean: setattr(layer, "created", mean),
    "count": lambda layer, mean: setattr(layer, "count", layer.count + 1),
    "outputs": lambda layer, mean: layer.outputs.append(mean),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DOUBTS)
def test_what_may_be_a_cache_or_a_log_is_named(name):
    run = with_hpcps(script(DOUBTS[name]))
    assert f"could not verify that training does not depend on Stateful.{name}," in run.notes


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [5, 7])
def test_a_worker_other_than_the_first_is_heard(num_steps):
    capacity = {"prior": [1, 3], "rebalance": False, "warmup_steps": 1000}
    run = with_hpcps(script(DOUBTS["count"], step=4, place=3, num_steps=num_steps), capacity=capacity)
    assert run.notes.count("Stateful.count") == 1


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float64, torch.int32])
def test_a_write_to_a_tensor_outside_the_modules_is_named(dtype):
    run = with_hpcps(script(lambda layer, mean: layer.hidden[0].numpy().fill(1), dtype=dtype))
    assert "does not depend on a tensor of shape [12]," in run.notes


@pytest.mark.slow
def test_state_at_rest_is_not_mentioned():
    run, counts = compare(script(None), num_steps=LATE + 1)
    assert counts[0] > counts[1] and not run.warnings and "could not verify" not in run.notes


@pytest.mark.slow
def test_clipping_after_one_late_micro_batch_is_named():
    def after(rank, loss, state):
        if state["step"] == LATE:
            state["log"].append(None)
            if len(state["log"]) == 3:
                nn.utils.clip_grad_norm_(state["model"].parameters(), 0.01)

    assert "changes the gradient" in with_hpcps(training(after=after, num_steps=LATE + 1)).warnings


@pytest.mark.slow
def test_a_gathered_metric_that_may_decide_a_branch_is_named():
    def loss_of(rank, model, batch, state):
        loss = plain(rank, model, batch, state)
        return loss * 0 if rank.total(loss).item() > 100 else loss

    assert "does not branch on the results of the collectives at " in with_hpcps(training(loss_of)).notes


def clip_data(model):
    for param in model.parameters():
        param.grad.data.clamp_(-0.01, 0.01)


@pytest.mark.slow
def test_late_clipping_through_data_is_named():
    def after(rank, loss, state):
        if state["step"] == LATE:
            state["log"].append(None)
            if len(state["log"]) == 3:
                clip_data(state["model"])

    assert "changes the gradient" in with_hpcps(training(after=after, num_steps=LATE + 1)).warnings


@pytest.mark.slow
def test_so_it_is_in_the_last_step_of_split_batches():
    def split(rank):
        model = rank.wrap(make_model())
        for number, (x, y) in enumerate(rank.loader(make_dataset(16 * 24))):
            model.require_backward_grad_sync = number % 2 == 1
            rank.backward(nn.functional.cross_entropy(model(x), y))
            if number == 22:
                assert not rank.session.notices.warnings
                clip_data(model)

    assert "changes the gradient" in with_hpcps(split).warnings


num_calls = 0


def count_call():
    global num_calls
    num_calls += 1


@pytest.mark.slow
def test_counters_in_globals_closures_and_classes_are_named():
    enclosed = 0
    table = {"calls": 0, "constant": float("nan")}

    class Counting(nn.Module):
        calls = 0

        def forward(self, x):
            nonlocal enclosed
            enclosed += 1
            table["calls"] += 1
            Counting.calls += 1
            count_call()
            return x

    run, counts = compare(training(middle=[Counting]))
    assert counts[0] > counts[1]
    assert "depend on Counting.calls, enclosed, num_calls, table['calls'], which" in run.notes


@pytest.mark.slow
def test_what_ddp_writes_itself_is_no_change():
    def watched(rank):
        models = [rank.wrap(make_model(Stateful()), find_unused_parameters=True) for _ in range(2)]
        used = models[0].reducer._get_local_used_map()
        census = Census()
        census.find = lambda: [used]
        census.search()
        census.refresh()
        watch = StateWatch(models, census, owners=(), batches=())
        for model in models:
            loss = model(torch.ones(2, 6).double()).sum()
            watch.end_forward()
            loss.backward()
        watch.compare()
        return watch.changes()

    assert with_torch(watched) == [[], []]


def test_state_of_another_16_bit_type_is_compared_under_autocast():
    layer = Stateful().half()
    with torch.autocast("cpu", torch.bfloat16):
        watch = StateWatch([], Census(), owners=[layer], batches=())
        layer.center.data.add_(1)
        watch.compare()
    assert [each.name for each in watch.changes()] == ["Stateful.center"]


def test_a_storage_that_is_freed_within_the_step_is_not_read():
    layer = Stateful()
    watch = StateWatch([], Census(), owners=[layer], batches=())
    layer.center.untyped_storage().resize_(0)
    watch.compare()
    assert [each.name for each in watch.changes()] == ["Stateful.center"]
