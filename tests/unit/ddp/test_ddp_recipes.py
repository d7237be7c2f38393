"""Combinations that training on GPUs has: loss scalers, divisions by 1, and kernels that differ between workers."""

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import flat, make_dataset, make_model, with_hpcps, with_torch
from loss_verdicts import try_loss
from ranks import seeded
from torch import nn

from hpcps.torch.trace.op_trace import OpTrace


def train(loss_of, *, batch=8, num_steps=16, model_of=lambda rank: make_model()):
    def script(rank):
        model = rank.wrap(model_of(rank))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for x, y in rank.loader(make_dataset(rank.size * batch * num_steps), batch=batch):
            optimizer.zero_grad()
            rank.backward(loss_of(model(x), y, rank))
            optimizer.step()
        return flat(model)

    return script


def run_like_torch(script, num_workers=2):
    run = with_hpcps(script, num_workers)
    torch.testing.assert_close(run.results[0], with_torch(script, num_workers)[0], atol=1e-10, rtol=0)
    return run


def masked(out, mask):
    return (out.square() * mask).sum() / mask.sum().clamp(min=1)


COUNT_FOLLOWS_SIZE = {
    "label smoothing": lambda out, y, rank: F.cross_entropy(out, y, label_smoothing=0.1) / 1,
    "three targets per sample": lambda out, y, rank: masked(out, 1 - F.one_hot(y, 4).double()) / 1,
    "one target per sample": lambda out, y, rank: masked(out, F.one_hot(y, 4).double()),
}


@pytest.mark.slow
@pytest.mark.parametrize("batch", [2, 8])
@pytest.mark.parametrize("name", COUNT_FOLLOWS_SIZE)
def test_a_divisor_of_one_is_harmless_once_weights_are_predicted(name, batch):
    run = run_like_torch(train(COUNT_FOLLOWS_SIZE[name], batch=batch))
    assert run.ranks[0].sizes[-1] > batch and not run.warnings


def classifier(size, width):
    model = nn.Sequential(nn.Linear(7, width), nn.ReLU(), nn.Linear(width, 10))
    return model, lambda: (torch.randn(size, 7), torch.randint(10, (size,)))


@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=str)
@pytest.mark.parametrize(("size", "width"), [(2, 4), (8, 8), (32, 64), (8, 768)])
def test_a_loss_scale_is_no_statistic_of_the_batch(size, width, options):
    model, draw = classifier(size, width)
    optimizer = torch.optim.AdamW(model.parameters(), **options)
    scaler = torch.amp.GradScaler("cpu")

    def update():
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0).item()
        scaler.step(optimizer)
        scaler.update()

    trial, digest = try_loss(model, lambda out, y: scaler.scale(F.cross_entropy(out, y)), draw, update=update)
    assert trial.objection is None and not digest


def test_nor_is_a_scale_that_the_script_takes_from_the_gradients():
    model, draw = classifier(8, 16)
    scale = torch.ones(())

    def update():
        scale.div_(torch.stack([each.grad.abs().max() for each in model.parameters()]).max())

    assert try_loss(model, lambda out, y: scale * F.cross_entropy(out, y), draw, update=update)[0].objection is None


class CompiledFunction(torch.autograd.Function):
    """Has the name and the saved count of the node of ``torch.compile``, without its seconds of compilation."""

    @staticmethod
    def forward(ctx, losses, count):
        ctx.shape = losses.shape
        ctx.save_for_backward(count)
        return losses.sum() / count

    @staticmethod
    def backward(ctx, gradient):
        return (gradient / ctx.saved_tensors[0]).expand(ctx.shape), None


class ReturnsLoss(nn.Module):
    def __init__(self, reduce):
        super().__init__()
        self.layers = make_model()
        self.reduce = reduce

    def forward(self, x, y, num_items_in_batch):
        return self.reduce(F.cross_entropy(self.layers(x), y, reduction="none"), num_items_in_batch)


COUNTS = {
    "of all ranks": lambda y, rank: rank.total((y > 0).sum()),
    "of equal texts": lambda y, rank: 3 * (y >= 0).sum(),
    "of unequal texts": lambda y, rank: (1 + y).sum(),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COUNTS)
def test_a_compiled_loss_is_weighted_by_its_count_like_an_eager_one(name):
    def gradient(reduce):
        def script(rank):
            model = rank.wrap(ReturnsLoss(reduce))
            for x, y in rank.loader():
                rank.backward(model(x, y, num_items_in_batch=COUNTS[name](y, rank)))
            return model.module.layers[0].weight.grad

        run = with_hpcps(script)
        assert run.ranks[0].sizes[-2] > 8, run.warnings
        return run.results[0]

    torch.testing.assert_close(gradient(CompiledFunction.apply), gradient(lambda each, count: each.sum() / count))


class Attends(nn.Module):
    """Attends over a sample's 6 features, by the fused kernel or by the operators that the math kernel consists of."""

    def __init__(self, kernel):
        super().__init__()
        self.kernel = kernel
        with seeded(0):
            self.embed = nn.Linear(1, 4).double()

    def forward(self, x):
        tokens = self.embed(x[:, None, :, None])
        if self.kernel == "fused":
            return F.scaled_dot_product_attention(tokens, tokens, tokens)[:, 0, 0]
        if self.kernel == "math":
            return torch.ops.aten._scaled_dot_product_attention_math(tokens, tokens, tokens)[0][:, 0, 0]
        return ((tokens @ tokens.mT * 0.5).softmax(-1) @ tokens)[:, 0, 0]


def attends(rank):
    return Attends(("fused", "math", "eager")[rank.index])


def logged(loss_of):
    def with_log(out, y, rank):
        (out.argmax(1) == y).double().mean().item()
        return loss_of(out, y)

    return with_log


ANY_KERNEL = {
    "a mean": F.cross_entropy,
    "a sum over the local size": lambda out, y: out.sum() / len(y),
    "two terms of one kind": lambda out, y: out.sum() / len(y) + 0.1 * out[:, 0].sum(),
    "a sum over a count": lambda out, y: out.sum() / (y >= 0).sum(),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ANY_KERNEL)
def test_workers_may_run_different_kernels(name):
    run = run_like_torch(train(logged(ANY_KERNEL[name]), num_steps=8, model_of=attends), 3)
    assert run.is_uneven and not run.warnings


def test_a_mean_over_targets_is_one_term_whatever_the_kernels():
    loss_of = logged(lambda out, y: F.cross_entropy(out, y, ignore_index=0))
    same = with_hpcps(train(loss_of, num_steps=8, model_of=lambda rank: Attends("fused")))
    run = with_hpcps(train(loss_of, num_steps=8, model_of=attends))
    assert run.is_uneven
    torch.testing.assert_close(run.results[0], same.results[0], atol=1e-10, rtol=0)


@pytest.mark.parametrize("number", [lambda y, rank: 0.1 * y.sum().item(), lambda y, rank: 2.5 + rank.index])
def test_a_local_number_is_found_among_those_of_different_kernels(number):
    def loss_of(out, y, rank):
        return logged(F.cross_entropy)(out * number(y, rank), y, rank)

    run = run_like_torch(train(lambda out, y, rank: loss_of(out.tanh(), y, rank), num_steps=6, model_of=attends))
    assert not run.is_uneven and "in Python" in run.warnings


def test_workers_that_reduce_their_loss_in_different_ways_keep_equal_batches():
    def loss_of(out, y, rank):
        if rank.index:
            return F.cross_entropy(out, y, ignore_index=0)
        return (F.cross_entropy(out, y, reduction="none") * (y > 0)).sum() / (y > 0).sum()

    assert not run_like_torch(train(loss_of, num_steps=6)).is_uneven


@pytest.mark.slow
@pytest.mark.parametrize("num_equal", [1, 2, 4])
def test_a_logged_accuracy_may_equal_a_constant_of_the_loss(num_equal):
    def loss_of(out, y, rank):
        num_right = len(y) // 2 if len(rank.sizes) <= num_equal else 3
        ((y >= 0).double() * (y.cumsum(0) * 0 + torch.arange(len(y)) < num_right)).mean().item()
        return (0.5 * out.square() + out).mean()

    run = run_like_torch(train(loss_of, num_steps=16))
    assert run.is_uneven and not run.warnings


def test_a_round_mean_that_feeds_the_loss_is_still_found():
    def loss_of(out, y, rank):
        return (out - F.one_hot(y, 4).double().mean().item()).square().mean()

    run = run_like_torch(train(loss_of))
    assert not run.is_uneven and "statistic" in run.warnings


def test_the_operators_of_a_compilation_are_not_recorded():
    """A batch of another size makes the compiler trace the model again, with symbolic shapes."""
    trace = OpTrace()
    try:
        with torch._guards.compile_context(torch._guards.CompileContext(None)):
            torch.ones(2).exp()
        torch.ones(2)
    finally:
        trace.stop()
    assert [op.name for op in trace.take()] == ["ones"]
