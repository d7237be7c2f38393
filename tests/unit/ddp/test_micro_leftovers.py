"""A micro-batch moves only if it leaves nothing behind but its gradient, and meets the same constants everywhere."""

from __future__ import annotations

import functools

import pytest
import torch
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, with_hpcps, with_torch
from micro_scripts import compare, plain, stream, training
from torch import nn
from torch.nn.functional import cross_entropy, scaled_dot_product_attention

from hpcps.ddp.micro import own_loop
from hpcps.ddp.micro.initial_check import MicroBatchCheck
from hpcps.ddp.micro.late_effects import Probes
from hpcps.ddp.micro.objections import Objection
from hpcps.ddp.micro.steps import WholeSteps


def weight(state):
    return next(state["model"].parameters())


def start(rank, drawn, state):
    state.setdefault("average", weight(state).detach().clone())
    state.setdefault("teacher", nn.Parameter(weight(state).detach().clone(), requires_grad=False))
    state.setdefault("counter", torch.zeros(()))
    state.setdefault("total", torch.zeros((), dtype=torch.float64))


def average_in_place(rank, loss, state):
    state["average"].lerp_(weight(state).detach(), 0.1)


def average_by_foreach(rank, loss, state):
    torch._foreach_lerp_([state["average"]], [weight(state).detach()], 0.1)


def average_rebound(rank, loss, state):
    state["average"] = 0.9 * state["average"] + 0.1 * weight(state).detach()


def teacher_by_data(rank, loss, state):
    state["teacher"].data = 0.9 * state["teacher"].data + 0.1 * weight(state).data


def counter_in_place(rank, loss, state):
    state["counter"] += 1


def counter_rebound(rank, loss, state):
    state["counter"] = state["counter"] + 1


def keeps_weights(rank, loss, state):
    state.setdefault("kept", []).append(weight(state).detach().clone())


def clips(rank, loss, state):
    weight(state).grad.data.clamp_(-0.05, 0.05)


def reads_gradient(rank, loss, state):
    state["log"].append(weight(state).grad.norm().item())


def keeps_outputs(rank, model, batch, state):
    state.setdefault("kept", []).append((outputs := model(batch["x"])).detach())
    return cross_entropy(outputs, batch["y"])


def keeps_an_array(rank, model, batch, state):
    state.setdefault("kept", []).append((outputs := model(batch["x"])).detach().numpy())
    return cross_entropy(outputs, batch["y"])


def keeps_inputs(rank, model, batch, state):
    state.setdefault("kept", []).append(batch["x"])
    return plain(rank, model, batch, state)


def keeps_in_backward(rank, model, batch, state):
    outputs = model(batch["x"])
    outputs.register_hook(lambda gradient: state.setdefault("kept", []).append(gradient * 2))
    return cross_entropy(outputs, batch["y"])


def drops_gradient(rank, model, batch, state):
    model.zero_grad()
    return plain(rank, model, batch, state)


def own_class_weights(rank, model, batch, state):
    return cross_entropy(model(batch["x"]), batch["y"], weight=state["weights"])


def make_own_weights(rank, drawn, state):
    state.setdefault("weights", torch.arange(1.0, 1 + NUM_CLASSES, dtype=torch.float64).roll(rank.index))


def scales_on_one_rank(rank, model, batch, state):
    return cross_entropy(model(batch["x"] * 3 if rank.index else batch["x"]), batch["y"])


def names_a_line_of(function, run):
    code = function.__code__
    return any(f"{code.co_filename}:{line})" in run.warnings for *_, line in code.co_lines())


@pytest.mark.parametrize(
    ("after", "reason"),
    [
        (average_in_place, "updates a tensor that outlives it"),
        (average_by_foreach, "updates a tensor that outlives it"),
        (average_rebound, "updates a tensor that outlives it"),
        (teacher_by_data, "updates a tensor that outlives it"),
        (counter_in_place, "updates a tensor that outlives it"),
        (counter_rebound, "updates a tensor that outlives it"),
        (keeps_weights, "keeps a result"),
        (clips, "reads or changes the gradient"),
        (reads_gradient, "reads or changes the gradient"),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_a_side_effect_keeps_the_batches_in_place_and_is_named(after, reason):
    run, counts = compare(training(after=after, before_step=start))
    assert counts[0] == counts[1]
    assert reason in run.warnings and names_a_line_of(after, run)


@pytest.mark.parametrize(
    ("loss_of", "reason"),
    [
        (keeps_outputs, "keeps a result"),
        (keeps_an_array, "keeps a result"),
        (keeps_inputs, "keeps a result"),
        (keeps_in_backward, "keeps a result"),
        (drops_gradient, "reads or changes the gradient"),
        (own_class_weights, "a tensor that differs between workers"),
        (scales_on_one_rank, "a number that differs"),
    ],
    ids=lambda each: getattr(each, "__name__", ""),
)
def test_a_loss_with_a_side_effect_or_a_constant_of_its_worker_stays(loss_of, reason):
    run, counts = compare(training(loss_of, before_step=make_own_weights))
    assert counts[0] == counts[1]
    assert reason in run.warnings


@pytest.mark.parametrize("keeps", [False, True])
def test_a_copy_of_the_weights_from_the_first_micro_batch_is_a_cache_only_if_it_is_used(keeps):
    def loss_of(rank, model, batch, state):
        if "copy" not in state:
            state["copy"] = weight(state).detach().clone()
        return plain(rank, model, batch, state) + (0 if keeps else state["copy"].sum())

    run, counts = compare(training(loss_of, before_step=lambda rank, drawn, state: state.pop("copy", None)))
    assert (counts[0] == counts[1]) == ("keeps a result" in run.warnings) == keeps


@pytest.mark.slow
def test_a_side_effect_that_begins_after_a_warm_up_ends_the_moving_with_a_warning():
    def after_warm_up(rank, loss, state):
        if state["step"] >= 5:
            average_in_place(rank, loss, state)

    def note_count(rank, drawn, state):
        start(rank, drawn, state)
        state["log"].append(state["count"])

    run = with_hpcps(training(after=after_warm_up, before_step=note_count, num_steps=14))
    assert "earlier steps may differ" in run.warnings and names_a_line_of(average_in_place, run)
    assert [count - log[-3] for _, count, log in run.results] == [12, 12]


@pytest.mark.slow
def test_a_side_effect_that_no_trial_can_confirm_is_named_at_the_end(monkeypatch):
    def in_the_last_step(rank, loss, state):
        if state["step"] == 6:
            average_in_place(rank, loss, state)

    monkeypatch.setattr(WholeSteps, "running", functools.partialmethod(WholeSteps.running, ends=True))
    run = with_hpcps(training(after=in_the_last_step, before_step=start, num_steps=7))
    assert "earlier steps may differ" in run.warnings and names_a_line_of(average_in_place, run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("effect", "is_before_forward"),
    [
        (average_in_place, False),
        (average_rebound, False),
        (keeps_weights, False),
        (clips, False),
        (teacher_by_data, True),
    ],
)
def test_a_side_effect_that_begins_after_the_last_probe_is_named(effect, is_before_forward):
    def late(rank, loss, state):
        if state["step"] == 11:
            effect(rank, loss, state)

    def loss_of(rank, model, batch, state):
        late(rank, None, state)
        return plain(rank, model, batch, state)

    options = {"loss_of": loss_of} if is_before_forward else {"after": late}
    run = with_hpcps(training(before_step=start, num_steps=12, **options))
    assert "earlier steps may differ" in run.warnings and names_a_line_of(effect, run)


@pytest.mark.slow
def test_logging_that_begins_late_lets_the_batches_move():
    def logs(rank, loss, state):
        if state["step"] == 11:
            state["latest"] = loss * 4
            state["log"].append(state["latest"].item())

    run, _ = compare(training(after=logs, num_steps=12), num_steps=12)
    assert len(run.results[0][2]) > len(run.results[1][2]) and not run.warnings


@pytest.mark.slow
def test_a_loop_with_many_operators_is_watched_only_after_backward():
    def loss_of(rank, model, batch, state):
        state["log"].append((state["step"], torch._C._len_torch_dispatch_stack()))
        return sum([plain(rank, model, batch, state) / 100] * 100)

    def late(rank, loss, state):
        if state["step"] == 11:
            average_in_place(rank, loss, state)

    run = with_hpcps(training(loss_of, after=late, before_step=start, num_steps=12))
    assert {num_modes for step, num_modes in run.results[0][2] if step == 10} == {0}
    assert names_a_line_of(average_in_place, run)


@pytest.mark.parametrize(("cost_s", "expected"), [(0.001, [8, 16, 32, 48, 64, 80, 96]), (10.0, [8, 16, 32, 64])])
def test_probes_are_as_frequent_as_their_cost_allows(cost_s, expected):
    now_s = 0.0
    probes = Probes(clock=lambda: now_s)
    probed = []
    for step in range(1, 100):
        now_s += 1.0
        if probes.take(step):
            probed.append(step)
            probes.note_cost(cost_s)
    assert probed == expected


def test_a_step_ends_with_the_last_batch_that_the_worker_has_drawn():
    def after(rank, loss, state):
        state["latest"] = loss.item()

    script = training(after=after, before_step=lambda rank, drawn, state: state["log"].append(state.get("latest", 0)))
    run, counts = compare(script)
    assert counts[0] > counts[1]
    assert [log for *_, log in run.results] == [pytest.approx(log, abs=1e-6) for *_, log in with_torch(script)]


def adds_up(rank, loss, state):
    state["total"] += loss


@pytest.mark.slow
def test_a_loop_that_asks_for_moving_may_add_up_its_losses():
    run, counts = compare(training(after=adds_up, before_step=start, num_steps=12), num_steps=12)
    assert counts[0] > counts[1]
    assert f"adds up or keeps at {__file__}:{adds_up.__code__.co_firstlineno + 1}" in run.notes


@pytest.mark.slow
def test_totals_that_are_reduced_now_and_then_are_those_of_torchrun():
    def after(rank, loss, state):
        adds_up(rank, loss, state)
        if state["count"] % 25 == 0:
            state["log"].append(rank.total(state["total"]).item())

    script = training(after=after, before_step=start, num_steps=14)
    run, counts = compare(script, num_steps=14)
    assert counts[0] == counts[1] and "runs a collective between the micro-batches" in run.warnings
    assert run.results[0][2] == pytest.approx(with_torch(script)[0][2])


@pytest.fixture
def unasked(monkeypatch):
    """The loop is judged as that of an unchanged script."""
    monkeypatch.setattr(own_loop, "WholeSteps", lambda session, **_: WholeSteps(session))


def test_an_unchanged_loop_that_adds_up_its_losses_stays(unasked):
    run, counts = compare(training(after=adds_up, before_step=start))
    assert counts[0] == counts[1] and names_a_line_of(adds_up, run)
    assert "pass micro_batches=True" in run.warnings and "once per optimizer step" not in run.warnings


def caches(rank, model, batch, state):
    if len(state.get("table", ())) < len(batch["x"]):
        state["table"] = torch.arange(len(batch["x"]))
    return cross_entropy(model(batch["x"])[state["table"][: len(batch["x"])]], batch["y"])


def remembers_the_latest(rank, model, batch, state):
    state["latest"] = model(batch["x"])
    return cross_entropy(state["latest"], batch["y"])


def makes_a_cycle(rank, model, batch, state):
    cycle = [model(batch["x"])]
    if not rank.index:  # the ranks are threads, and only one can run the garbage collector at a time
        cycle.append(cycle)
    return cross_entropy(cycle[0], batch["y"])


def recomputes(rank, model, batch, state):
    outputs = torch.utils.checkpoint.checkpoint(torch.tanh, model(batch["x"]), use_reentrant=False)
    return cross_entropy(outputs, batch["y"])


def has_a_teacher(rank, model, batch, state):
    target = (batch["x"] @ state["teacher"].T)[:, :NUM_CLASSES]
    return (model(batch["x"]) - target).square().mean()


def follow_once_per_step(rank, drawn, state):
    start(rank, drawn, state)
    teacher_by_data(rank, None, state)


@pytest.mark.parametrize("loss_of", [caches, remembers_the_latest, makes_a_cycle, recomputes, has_a_teacher])
def test_what_a_micro_batch_does_not_leave_behind_lets_it_move(loss_of, unasked):
    run, counts = compare(training(loss_of, before_step=follow_once_per_step))
    assert counts[0] > counts[1] and not run.warnings


@pytest.mark.parametrize("options", [{}, {"gradient_as_bucket_view": True}], ids=str)
def test_batch_norm_and_the_buffers_that_ddp_broadcasts_are_no_leftovers(options, unasked):
    def with_buffer():
        layer = nn.Identity()
        layer.register_buffer("table", torch.ones(3))
        return layer

    layers = (lambda: nn.BatchNorm1d(12), with_buffer)
    script = training(source=lambda rank: stream(rank, (3,)), middle=layers, **options)
    _, counts = compare(script, comm={"reduce": "torch"})
    assert counts[0] > counts[1]


def fused(x):
    return scaled_dot_product_attention(x, x, x)


def by_math_kernel(x):
    return torch.ops.aten._scaled_dot_product_attention_math(x, x, x)[0]


def by_hand(x):
    return (x @ x.mT * x.size(-1) ** -0.5).softmax(-1) @ x


def attending(kernels, factor=lambda rank: 1):
    def loss_of(rank, model, batch, state):
        outputs = model(batch["x"])
        return cross_entropy(kernels[rank.index](outputs[None, None])[0, 0] * factor(rank), batch["y"])

    return loss_of


@pytest.mark.parametrize("kernels", [(fused, by_math_kernel), (by_hand, fused), (by_hand, by_math_kernel)])
def test_workers_need_not_run_the_same_kernels(kernels, unasked):
    run, counts = compare(training(attending(kernels)))
    assert counts[0] > counts[1] and not run.warnings


def test_other_kernels_do_not_hide_a_factor_of_the_worker():
    def loss_of(rank, model, batch, state):
        return attending((fused, by_math_kernel))(rank, model, batch, state) * (1 + 2 * rank.index)

    run, counts = compare(training(loss_of))
    assert counts[0] == counts[1] and "a number that differs" in run.warnings


def test_a_python_number_in_the_batch_moves_with_it():
    def count_tokens(rank, drawn, state):
        for batch in drawn:
            batch["num_items"] = 101 + 10 * rank.index + state["step"]

    def loss_of(rank, model, batch, state):
        return cross_entropy(model(batch["x"]), batch["y"], reduction="sum") / batch["num_items"]

    _, counts = compare(training(loss_of, before_step=count_tokens))
    assert counts[0] > counts[1]


@pytest.mark.parametrize("carries", [False, True])
def test_weights_that_cudnn_returns_are_not_data_of_the_batch(carries):
    with torch.device("meta"):
        width = NUM_FEATURES
        buffer = torch.empty(4 * width * (2 * width + 2))
        shapes = [(4 * width, width)] * 2 + [(4 * width,)] * 2
        parts = buffer.split([torch.Size(shape).numel() for shape in shapes])
        weights = [nn.Parameter(part.view(shape)) for part, shape in zip(parts, shapes, strict=True)]
        hidden = torch.zeros(1, 2, width)
        trial = MicroBatchCheck(2)
        for index in range(3):
            x = torch.empty(2, 5, width)
            trial.flow.begin(x)
            options = 2, width, 0, 1, True, 0.0, True, False, [], None
            outputs, state, *_ = torch.ops.aten._cudnn_rnn(x, weights, 4, buffer, hidden, hidden, *options)
            hidden = state.detach() if carries else hidden
            trial.flow.note_loss([outputs.sum()])
            trial.end_traced(is_last=index == 2)
    assert trial.objection is (Objection.CARRIES if carries else None)
