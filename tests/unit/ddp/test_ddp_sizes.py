"""A number that merely equals the batch size decides nothing, and one that follows it gives torchrun's gradient."""

import inspect
import types

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import WithLoss, flat, make_dataset, make_model, with_hpcps, with_torch
from loss_verdicts import try_loss
from torch import nn
from torch.utils.checkpoint import checkpoint

from hpcps.errors import DataError


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def train(loss, *, batch, is_inside=False, num_samples=None, before=lambda x, context: x, prefetch=0):
    def script(rank):
        model = rank.wrap(WithLoss(loss) if is_inside else make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        context = types.SimpleNamespace(rank=rank, state=torch.zeros(4, dtype=torch.float64), logs=[])
        loader = rank.loader(make_dataset(num_samples or rank.size * batch * (8 + 2 * prefetch)), batch=batch)
        for x, y in ahead(loader, prefetch):
            inputs = before(x, context)
            optimizer.zero_grad()
            rank.backward(model(inputs, y, context) if is_inside else loss(model(inputs), y, context))
            optimizer.step()
        return flat(model)

    return script


def ahead(loader, depth):
    drawn = []
    for batch in loader:
        drawn.append(batch)
        if len(drawn) > depth:
            yield drawn.pop(0)
    yield from drawn


def run_like_torch(script, num_workers=2, **settings):
    run = with_hpcps(script, num_workers, **settings)
    torch.testing.assert_close(run.results[0], with_torch(script, num_workers)[0], atol=1e-10, rtol=0)
    return run


def assert_balanced(run):
    assert run.ranks[0].sizes[-1] > run.ranks[1].sizes[-1] and not run.warnings, run.warnings


def assert_even_again(run):
    assert run.ranks[0].sizes[-1] == run.ranks[1].sizes[-1]
    assert f"follows the local batch size (at {__file__}:" in run.warnings and "--loss" not in run.warnings


def dice(out, y, context):
    hot = F.one_hot(y, 4)
    return (1 - 2 * (out.sigmoid() * hot).sum(1) / (out.sigmoid().sum(1) + hot.sum(1))).mean()


def with_meters(out, y, context):
    context.logs.append((each(out, y).detach().sum() / len(y), torch.tensor(float(len(y))), len(y)))
    value = (each(out, y) / torch.tensor(2.0) + out[:, 0]).mean()
    assert context.logs[-1][1] == len(y)
    return value


def pooled_over(divisor):
    def loss(out, y, context):
        """Like the center of self-distillation, which the next batch uses."""
        value = (out - context.state).square().mean()
        context.state = 0.5 * context.state + context.rank.total(out.sum(0)) / divisor(y, context.rank)
        return value

    return loss


def in_views(number):
    def loss(out, y, context):
        values = out.tanh() + 1
        first = values[:, :2]
        second = values[:, 2:]
        first *= number(y)
        second /= number(y)  # the first write has outdated the node of this view
        return F.cross_entropy(values, y)

    return loss


EQUAL = {
    "in place in views": (2, in_views(lambda y: 0.5)),
    "Dice": (2, dice),
    "a half": (2, lambda out, y, c: (0.5 * out.square() + out).sum()),
    "signs from whole labels": (2, lambda out, y, c: (1 - (2 * (y % 2) - 1) * out[:, 0]).square().mean()),
    "a temperature": (4, lambda out, y, c: F.cross_entropy(out / 4, y)),
    "the global batch": (4, lambda out, y, c: (each(out, y) / 8 + out[:, 0] * 0.125).sum()),
    "a filled tensor": (4, lambda out, y, c: (each(out, y) * torch.full((len(y),), 0.25)).mean()),
    "beside meters": (2, with_meters),
    "under a pooled sum": (4, pooled_over(lambda y, rank: 8)),
}


@pytest.mark.parametrize("name", EQUAL)
def test_a_constant_that_equals_the_batch_size_is_balanced(name):
    batch, loss = EQUAL[name]
    assert_balanced(run_like_torch(train(loss, batch=batch)))


def test_so_is_one_that_scales_the_input():
    assert_balanced(run_like_torch(train(dice, batch=2, before=lambda x, context: 2 * x - 1, prefetch=2)))


def in_place(out, y, context):
    values = each(out, y) + 1
    values /= len(y)
    return (values + out[:, 0]).sum()


FOLLOWING = {
    "in both summands": lambda out, y, c: (each(out, y) / len(y) + out.abs().sum(1) / len(y)).sum(),
    "inside a function": lambda out, y, c: F.cross_entropy(out / len(y), y),
    "beside an equal constant": lambda out, y, c: F.cross_entropy(out * 2 + out.tanh() * len(y), y),
    "a filled tensor": lambda out, y, c: (each(out, y) * torch.full((len(y),), 0.1 / len(y))).sum(),
    "a literal": lambda out, y, c: F.cross_entropy(out / torch.tensor(len(y)), y),
    "its root": lambda out, y, c: F.cross_entropy(out * len(y) ** -0.5, y),
    "relative to the even size": lambda out, y, c: (each(out, y) * (len(y) / c.rank.sizes[0]) + out[:, 0]).mean(),
    "in place": in_place,
    "in place in views": in_views(len),
    "under a pooled sum": pooled_over(lambda y, rank: len(y) * rank.size),
    "under a pooled sum of this batch": lambda out, y, c: (
        each(out, y) * (y - c.rank.total(y.double().sum()) / (len(y) * c.rank.size))
    ).mean(),
}


@pytest.mark.slow
@pytest.mark.parametrize(("batch", "is_inside"), [(2, False), (8, True)])
@pytest.mark.parametrize("name", FOLLOWING)
def test_a_number_that_follows_the_batch_size_gives_the_parameters_of_torchrun(name, batch, is_inside):
    assert_even_again(run_like_torch(train(FOLLOWING[name], batch=batch, is_inside=is_inside)))


@pytest.mark.parametrize("prefetch", [0, 3])
def test_so_does_one_that_is_used_before_the_forward_pass(prefetch):
    def before(x, context):
        context.weights = x[:, 0].abs() / len(x)
        return x

    script = train(lambda out, y, c: (each(out, y) * c.weights).sum(), batch=8, before=before, prefetch=prefetch)
    assert_even_again(run_like_torch(script, 3))


def test_so_does_a_short_last_batch():
    run = run_like_torch(train(FOLLOWING["inside a function"], batch=8, num_samples=16 * 6 + 12, prefetch=1))
    assert run.ranks[0].sizes[-1] > run.ranks[1].sizes[-1] and "follows the local batch size" in run.warnings


def test_loss_mean_does_not_vouch_for_a_pooled_sum_over_the_local_size():
    assert_even_again(run_like_torch(train(FOLLOWING["under a pooled sum"], batch=8), loss="mean"))


def checkpointed(number):
    def loss(out, y, context):
        return F.cross_entropy(checkpoint(lambda each: (each / number(y)).tanh(), out, use_reentrant=False), y)

    return loss


def test_a_constant_that_could_not_be_replaced_keeps_equal_batches():
    run = run_like_torch(train(checkpointed(len), batch=8))
    line = inspect.getsourcelines(checkpointed)[1] + 2
    assert not run.is_uneven and f"cannot correct it (at {__file__}:{line})" in run.warnings


def test_one_that_follows_the_size_there_unforeseen_ends_the_job():
    with pytest.raises(DataError, match="follows the local batch size"):
        with_hpcps(train(checkpointed(lambda y: 0.3 * len(y)), batch=8))


TABLES = {
    "class weights and smoothing": lambda out, y, w: F.cross_entropy(
        out, y, weight=torch.tensor(w), label_smoothing=0.1
    ),
    "a literal for each column": lambda out, y, w: (out.square() * torch.tensor(w)).mean(),
    "a literal table": lambda out, y, w: (out[:, 0] * torch.tensor(w)[y]).mean(),
}


@pytest.mark.parametrize(("size", "width"), [(2, 2), (4, 4), (4, 8), (2, 16)])
@pytest.mark.parametrize("name", TABLES)
def test_the_number_of_classes_may_be_a_multiple_of_the_batch_size(name, size, width):
    weights = [1.5 + index for index in range(width)]
    trial, _ = try_loss(
        nn.Linear(width, width),
        lambda out, y: TABLES[name](out, y, weights),
        lambda: (torch.randn(size, width), torch.randint(width, (size,))),
    )
    assert trial.objection is None


@pytest.mark.parametrize("batch", [2, 6])
def test_so_may_the_length_of_a_window_that_is_applied_before_the_forward_pass(batch):
    window = torch.hann_window(6, dtype=torch.float64)
    script = train(dice, batch=batch, before=lambda x, context: (x[None] * window)[0])
    assert_balanced(run_like_torch(script))


def test_a_statistic_before_the_forward_pass_is_still_found():
    run = run_like_torch(train(dice, batch=6, before=lambda x, context: x - x.mean(0)))
    assert not run.is_uneven and f"maximum (at {__file__}:" in run.warnings


COUNTS = {
    "a count": lambda x: (x > 0).sum(),
    "a clamped count": lambda x: (x > 0).sum().clamp(min=1),
    "a count plus one": lambda x: (x > 0).sum() + 1,
    "its root": lambda x: (x > 0).sum().sqrt(),
    "a count by column": lambda x: (x > -9).sum(0),
    "count_nonzero": torch.count_nonzero,
    "the largest count": lambda x: (x > 0).sum(1).max(),
    "a count by sample": lambda x: (x > -9).sum(1, keepdim=True),
}


@pytest.mark.parametrize("name", COUNTS)
@pytest.mark.parametrize("has_layer_after", [False, True])
def test_a_model_that_divides_by_a_count_of_the_batch_keeps_equal_batches(name, has_layer_after):
    class Model(nn.Linear):
        def forward(self, x):
            hidden = super().forward(x) / COUNTS[name](x)
            return super().forward(hidden) if has_layer_after else hidden

    trial, _ = try_loss(Model(5, 5), F.cross_entropy, lambda: (torch.randn(6, 5), torch.randint(5, (6,))))
    assert trial.has_passed == (name == "a count by sample")


def test_samples_stay_apart_in_the_real_view_of_a_spectrum():
    def before(x, context):
        return torch.view_as_real(torch.fft.fft(x)).square().sum(-1)

    assert_balanced(run_like_torch(train(dice, batch=4, before=before)))


def test_a_single_sample_has_the_terms_of_a_larger_batch():
    def shifted(out, y, context):
        """Reshaping the slice copies it, except for one sample."""
        logits = out[:, None].repeat(1, 3, 1)[:, :-1].reshape(-1, 4)
        return F.cross_entropy(logits, y.repeat_interleave(2), reduction="sum") / len(y)

    run = run_like_torch(train(shifted, batch=2))
    assert run.ranks[1].sizes[-1] == 1 and not run.warnings
