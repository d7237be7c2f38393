"""Losses that couple samples without a gradient, through Python, or only later, inside a model and outside it."""

import dataclasses
import types

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import WithLoss, flat, make_dataset, make_model, with_hpcps, with_torch
from ranks import seeded
from torch import nn

from hpcps.torch.loss import initial_check as loss_trial
from hpcps.torch.trace import sample_flow


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def train(loss, *, is_inside=False, num_steps=10, prepare=lambda context: None):
    def script(rank):
        model = rank.wrap(WithLoss(loss) if is_inside else make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        context = types.SimpleNamespace(rank=rank, state=0.0, buffer=torch.zeros((), dtype=torch.float64))
        context.staging = torch.zeros(64, dtype=torch.float64)
        for context.step, (x, y) in enumerate(rank.loader(make_dataset(16 * num_steps))):
            context.reward = 2 * x[:, 0] + 1
            prepare(context)
            optimizer.zero_grad()
            rank.backward(model(x, y, context) if is_inside else loss(model(x), y, context))
            optimizer.step()
        return flat(model)

    return script


def run_like_torch(script):
    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    return run


def baseline(read):
    def loss(out, y, context):
        value = (each(out, y) * (context.reward - context.state)).mean()
        context.state = 0.9 * context.state + 0.1 * read(context.reward.mean())
        return value

    return loss


def baseline_in_place(out, y, context):
    value = (each(out, y) * (context.reward - context.buffer)).mean()
    context.buffer.mul_(0.9).add_(0.1 * context.reward.mean())
    return value


def balanced_classes(out, y, context):
    targets = (y > 1).double()
    weight = torch.tensor((len(y) - targets.sum().item() + 1) / (targets.sum().item() + 1))
    return F.binary_cross_entropy_with_logits(out[:, 0], targets, pos_weight=weight)


def listed(values):
    return torch.tensor(list(values), dtype=torch.float64)


def centered_in_a_buffer(context):
    context.staging.numpy()[: len(context.reward)] = context.reward.numpy()
    reward = context.staging[: len(context.reward)]
    return reward - reward.mean()


COUPLED = {
    "over the maximum": (lambda out, y, c: (each(out, y) * c.reward / c.reward.abs().max()).mean(), "statistic"),
    "class frequencies": (lambda out, y, c: (each(out, y) / y.bincount(minlength=4)[y]).mean(), "statistic"),
    "softmax over the batch": (lambda out, y, c: (each(out, y) * c.reward.softmax(0)).sum(), "statistic"),
    "hard examples": (lambda out, y, c: ((v := each(out, y)) * (v > v.detach().median())).mean(), "statistic"),
    "detached neighbor": (lambda out, y, c: F.mse_loss(out, out.detach().roll(1, 0)), "statistic|reorders"),
    "running baseline": (baseline(torch.clone), "statistic"),
    "running baseline in place": (baseline_in_place, "statistic"),
    "running baseline in Python": (baseline(float), "in Python"),
    "class balance in Python": (balanced_classes, "in Python"),
    "mean times a count": (lambda out, y, c: F.cross_entropy(out, y) * (0.1 * int(y.sum())), "in Python"),
    "broadcast in a loss function": (lambda out, y, c: F.mse_loss(out[:, :1], c.reward), "with each other"),
    "weights by place": (lambda out, y, c: (each(out, y) * listed(0.8**i for i in range(len(y)))).mean(), "place"),
    "a list of 1 / n": (lambda out, y, c: (each(out, y) * listed([1 / len(y)] * len(y))).sum(), "place"),
    "refilled by numpy": (lambda out, y, c: (each(out, y) * centered_in_a_buffer(c)).mean(), "statistic"),
    "every other batch": (lambda out, y, c: each(out, y).mean() if c.step % 2 else (out @ out.T).mean(), "each other"),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using a target size")
@pytest.mark.parametrize("is_inside", [False, True], ids=["outside", "inside"])
@pytest.mark.parametrize("name", COUPLED)
def test_the_batches_stay_even(name, is_inside):
    loss, reasons = COUPLED[name]
    run = run_like_torch(train(loss, is_inside=is_inside))
    assert not run.is_uneven and any(reason in run.warnings for reason in reasons.split("|")), run.warnings
    assert f"(at {__file__}:" in run.warnings and "--loss" not in run.warnings


def used_twice(out, y, context):
    total = 0.5 * F.cross_entropy(out, y, reduction="sum")
    return total / len(y) + 0.01 * total


def with_logs(out, y, context):
    context.state = (out.argmax(1) == y).sum().item()
    return (each(out, y) * 0.7 + out.square().mean(1)).mean()


SAFE = {
    "a value that is used twice": used_twice,
    "the size as a tensor": lambda out, y, c: each(out, y).sum() / torch.tensor(float(len(y))),
    "the size of all ranks": lambda out, y, c: each(out, y).sum() / c.rank.total(torch.tensor(float(len(y)))),
    "a list of smoothed targets": lambda out, y, c: F.mse_loss(out[:, 0], listed([0.9] * len(y))),
    "a logged accuracy": with_logs,
    "an annealed factor": lambda out, y, c: (each(out, y) + 0.01 * (1 + c.step) * out.square().mean(1)).mean(),
}


@pytest.mark.slow
@pytest.mark.parametrize("is_inside", [False, True], ids=["outside", "inside"])
@pytest.mark.parametrize("name", SAFE)
def test_a_similar_safe_loss_is_balanced(name, is_inside):
    run = run_like_torch(train(SAFE[name], is_inside=is_inside))
    assert run.is_uneven and not run.warnings


@pytest.mark.slow
def test_a_number_from_a_count_that_is_equal_on_all_workers_at_first_is_found():
    def loss(out, y, context):
        accuracy = (out.argmax(1) == y).double().mean().item()
        return balanced_classes(out, y * (context.step >= 4 and accuracy >= 0), context)

    run = run_like_torch(train(loss, num_steps=14))
    assert not run.is_uneven and "in Python" in run.warnings


@pytest.mark.parametrize("other", [1.0, 0.2])
def test_so_is_one_that_is_steady_at_first_and_equals_a_constant_on_one_worker(other):
    def loss(out, y, context):
        count = (y > 1).sum().item()
        weight = torch.tensor(count if context.step > 9 else (0.5, other)[context.rank.index], dtype=out.dtype)
        return 0.2 * F.binary_cross_entropy_with_logits(out[:, 0] * 0.5, (y > 1).double(), pos_weight=weight)

    run = run_like_torch(train(loss, num_steps=14))
    assert not run.is_uneven and "in Python" in run.warnings


def test_a_literal_between_two_batches_is_not_taken_for_a_constant_of_the_loss():
    def loss(out, y, context):
        weight = torch.tensor(2.0, dtype=out.dtype)
        return F.binary_cross_entropy_with_logits(out[:, 0], (y > 1).double(), pos_weight=weight)

    logged = []
    run = run_like_torch(train(loss, prepare=lambda context: logged.append(torch.tensor(1.0).item())))
    assert run.is_uneven and not run.warnings and set(logged) == {1.0}


BEFORE_FORWARD = {
    "refilled by numpy": lambda c: setattr(c, "reward", centered_in_a_buffer(c)),
    "maximum in place": lambda c: c.buffer.copy_(c.reward.abs().max()),
    "average in place": lambda c: c.buffer.lerp_(c.reward.mean(), 0.5),
}


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("name", BEFORE_FORWARD)
def test_a_statistic_in_a_reused_tensor_keeps_the_batches_even(name, is_inside):
    def loss(out, y, context):
        return (each(out, y) * (context.reward - context.buffer)).mean()

    run = run_like_torch(train(loss, is_inside=is_inside, prepare=BEFORE_FORWARD[name]))
    assert not run.is_uneven and "statistic" in run.warnings


def test_a_change_that_no_graph_shows_is_found_by_the_next_trial(monkeypatch):
    def loss(out, y, context):
        values = each(out, y)
        return (values * (torch.ones_like(values) if context.step < 8 else values <= values.detach().median())).mean()

    monkeypatch.setattr(loss_trial, "_RETRIAL_BATCHES", 8)
    run = with_hpcps(train(loss, num_steps=24))
    assert run.is_uneven and run.ranks[0].sizes[-1] == 8 and "earlier gradients may differ" in run.warnings


@pytest.mark.slow
def test_a_term_that_is_too_rare_to_be_traced_is_named():
    def loss(out, y, context):
        return each(out, y).mean() + ((out @ out.T).logsumexp(1).mean() if context.step == 7 else 0)

    run = with_hpcps(train(loss, num_steps=24))
    assert run.ranks[0].sizes[-1] == 8 and "too rarely to be checked" in run.warnings


def test_a_failure_of_the_analysis_keeps_the_batches_even(monkeypatch):
    monkeypatch.setattr(sample_flow, "label_of_rows", lambda *_: [][0])
    run = run_like_torch(train(lambda out, y, context: each(out, y).mean()))
    assert not run.is_uneven and "cannot tell how the loss is reduced" in run.warnings


class OverTokens(nn.Module):
    """Reads 6 tokens of each sample. If ``batch_first`` contradicts the layout, it reads across the samples instead."""

    def __init__(self, kind, *, batch_first, is_time_major):
        super().__init__()
        self.is_time_major = is_time_major
        with seeded(0):
            self.embed = nn.Linear(1, 10)
            self.head = nn.Linear(10, 4)
            if kind == "lstm":
                self.layer = nn.LSTM(10, 10, batch_first=batch_first)
            else:
                self.layer = nn.TransformerEncoderLayer(10, 2, 12, dropout=0.0, batch_first=batch_first)

    def forward(self, x):
        tokens = self.embed(x.float()[..., None])
        tokens = self.layer(tokens.transpose(0, 1) if self.is_time_major else tokens)
        tokens = tokens[0] if isinstance(tokens, tuple) else tokens
        return self.head(tokens.mean(0 if self.is_time_major else 1))


@pytest.mark.slow
@pytest.mark.parametrize("is_time_major", [False, True], ids=["batch-major", "time-major"])
@pytest.mark.parametrize("batch_first", [False, True])
@pytest.mark.parametrize("kind", ["attention", "lstm"])
def test_a_layer_that_reads_across_the_samples_keeps_the_batches_even(kind, batch_first, is_time_major):
    def script(rank):
        model = rank.wrap(OverTokens(kind, batch_first=batch_first, is_time_major=is_time_major))
        for x, y in rank.loader(make_dataset(96)):
            model.zero_grad()
            rank.backward(F.cross_entropy(model(x), y))
        return model.module.embed.weight.grad

    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0])
    assert run.is_uneven == (batch_first != is_time_major), run.warnings


@dataclasses.dataclass
class Box:
    values: torch.Tensor

    def __len__(self):
        return len(self.values)


class Boxed(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = make_model()

    def forward(self, box):
        return Box(self.network(box.values))


def test_inputs_and_outputs_may_be_dataclasses():
    def script(rank):
        model = rank.wrap(Boxed())
        for x, y in rank.loader():
            rank.backward(F.cross_entropy(model(Box(x)).values, y))
        return model.module.network[0].weight.grad

    assert run_like_torch(script).is_uneven
