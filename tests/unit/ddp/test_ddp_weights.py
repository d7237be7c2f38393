"""Uneven batches give torchrun's parameters, or those of one process where torchrun's are not the pooled mean."""

import contextlib
import threading

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, NUM_CLASSES, flat, make_dataset, make_model, with_hpcps, with_torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

from hpcps.errors import DataError

CLASS_WEIGHTS = torch.tensor([0.1, 1.0, 3.0, 0.5], dtype=torch.float64)


def hot(labels):
    return F.one_hot(labels, NUM_CLASSES).double()


def penalty(model):
    return 0.01 * sum(param.square().sum() for param in model.parameters())


def masked(out, labels):
    mask = (labels > 0).double()
    return (F.cross_entropy(out, labels, reduction="none") * mask).sum() / mask.sum().clamp(min=1e-30)


LIKE_TORCHRUN = {
    "mean": lambda out, y, model, rank: F.cross_entropy(out, y),
    "sum": lambda out, y, model, rank: F.cross_entropy(out, y, reduction="sum") * 0.1,
    "generic sum": lambda out, y, model, rank: (out - hot(y)).square().sum() * 0.01,
    "sum over the local size": lambda out, y, model, rank: F.mse_loss(out, hot(y), reduction="sum") / len(y),
    "divided before the sum": lambda out, y, model, rank: (F.cross_entropy(out, y, reduction="none") / len(y)).sum(),
    "sum times its inverse": lambda out, y, model, rank: F.mse_loss(out, hot(y), reduction="sum") * (1 / len(y)),
    "sum over a constant": lambda out, y, model, rank: F.cross_entropy(out, y, reduction="sum") / BATCH,
    "sum over a count of all ranks": lambda out, y, model, rank: (
        F.cross_entropy(out, y, reduction="sum", ignore_index=0) / rank.total((y > 0).sum()) * rank.size
    ),
    "weighted by the script": lambda out, y, model, rank: F.cross_entropy(out, y) * (len(y) / BATCH),
    "mean over the size again": lambda out, y, model, rank: F.cross_entropy(out, y) / len(y),
    "inner mean": lambda out, y, model, rank: (out - hot(y)).square().mean(0).sum(),
    "batchmean": lambda out, y, model, rank: F.kl_div(out.log_softmax(1), hot(y), reduction="batchmean"),
    "mean, sum and penalty": lambda out, y, model, rank: (
        F.cross_entropy(out, y) + 0.01 * out.abs().sum() + penalty(model)
    ),
    "many terms": lambda out, y, model, rank: torch.stack(
        [F.mse_loss(out * k, hot(y), reduction="sum" if k % 2 else "mean") / 500 for k in range(7)]
    ).sum(),
}
LIKE_ONE_PROCESS = {
    "ignore_index": lambda out, y: F.cross_entropy(out, y, ignore_index=0),
    "class weights": lambda out, y: F.cross_entropy(out, y, weight=CLASS_WEIGHTS),
    "label smoothing": lambda out, y: F.cross_entropy(out, y, ignore_index=0, label_smoothing=0.1),
    "mask": masked,
    "all but the padding": lambda out, y: out[y > 0].square().sum() / (4 * (y.numel() - (y == 0).long().sum())),
    "count in Python": lambda out, y: out[y == 0].square().sum() / max(1, int((y == 0).sum())),
    "tokens and samples": lambda out, y: F.cross_entropy(out, y, ignore_index=0) + F.mse_loss(out, hot(y)),
}


def train(loss_of, *, accumulate=1, layers=lambda rank: ()):
    def script(rank):
        model, loader = rank.wrap(make_model(*layers(rank))), rank.loader()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for epoch in range(2):
            loader.sampler.set_epoch(epoch)
            for step, (x, y) in enumerate(loader, 1):
                syncs = step % accumulate == 0 or step == len(loader)
                with contextlib.nullcontext() if syncs else model.no_sync():
                    rank.backward(loss_of(model(x), y, model, rank) / accumulate)
                if syncs:
                    optimizer.step()
                    optimizer.zero_grad()
        return flat(model)

    return script


def one_process(loss_of, num_workers, accumulate):
    model, dataset = make_model(), make_dataset()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    samplers = [DistributedSampler(dataset, num_workers, rank) for rank in range(num_workers)]
    for epoch in range(2):
        for sampler in samplers:
            sampler.set_epoch(epoch)
        steps = list(zip(*(DataLoader(dataset, BATCH, sampler=each) for each in samplers), strict=True))
        for step, parts in enumerate(steps, 1):
            x, y = (torch.cat(each) for each in zip(*parts, strict=True))
            (loss_of(model(x), y) / accumulate).backward()
            if step % accumulate == 0 or step == len(steps):
                optimizer.step()
                optimizer.zero_grad()
    return flat(model)


def assert_same(run, expected):
    assert run.is_uneven
    for result in run.results:
        torch.testing.assert_close(result, expected, atol=1e-10, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", LIKE_TORCHRUN)
def test_a_loss_gives_the_parameters_of_torchrun(name):
    script = train(LIKE_TORCHRUN[name])
    run = with_hpcps(script)
    assert_same(run, with_torch(script)[0])
    assert not run.warnings


@pytest.mark.slow
@pytest.mark.parametrize("reduce", ["servers", "mpi", "torch"], ids="by {}".format)
def test_each_accumulated_batch_has_its_own_weight(reduce):
    script = train(LIKE_TORCHRUN["mean"], accumulate=3)
    run = with_hpcps(script, 3, comm={"reduce": reduce})
    assert_same(run, with_torch(script, 3)[0])
    assert run.reductions == [reduce]


@pytest.mark.slow
@pytest.mark.parametrize("name", LIKE_ONE_PROCESS)
def test_a_mean_over_a_count_is_that_of_one_process_and_says_so(name):
    loss_of = LIKE_ONE_PROCESS[name]
    run = with_hpcps(train(lambda out, y, *_: loss_of(out, y), accumulate=2), 3)
    assert_same(run, one_process(loss_of, 3, accumulate=2))
    assert "weighted by that count" in run.warnings


@pytest.mark.slow
def test_without_balancing_a_mean_over_tokens_stays_that_of_torchrun():
    script = train(lambda out, y, *_: F.cross_entropy(out, y, ignore_index=0))
    run = with_hpcps(script, heterogeneous=False)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    assert not run.is_uneven and not run.warnings


class OpaqueSum(torch.autograd.Function):
    @staticmethod
    def forward(ctx, losses, factor):
        ctx.shape, ctx.factor = losses.shape, factor
        return losses.sum() * factor

    @staticmethod
    def backward(ctx, gradient):
        return gradient.expand(ctx.shape) * ctx.factor, None


def opaque(factor):
    return train(lambda out, y, *_: OpaqueSum.apply(F.cross_entropy(out, y, reduction="none"), factor(y)))


def assert_even(script, reason):
    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    assert not run.is_uneven and reason in run.warnings and len(run.warnings.splitlines()) == 1


def test_an_unknown_loss_stays_even_with_one_warning():
    assert_even(opaque(lambda y: 1 / len(y)), "hpcps compare --loss mean")


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "factor"), [("sum", lambda y: 0.1), ("mean", lambda y: 1 / len(y))])
def test_the_setting_decides_for_an_unknown_loss(setting, factor):
    script = opaque(factor)
    run = with_hpcps(script, loss=setting)
    assert_same(run, with_torch(script)[0])
    assert not run.warnings and f"--loss {setting}" in run.notes


def test_a_multiplier_of_each_rank_is_kept():
    """As in mixup, where each rank draws its own."""

    def gradient(scales):
        def script(rank):
            model = rank.wrap(make_model())
            for (x, y), _ in zip(rank.loader(), range(5), strict=False):
                model.zero_grad()
                rank.backward(F.cross_entropy(model(x), y) * scales[rank.index])
            own = make_model()
            (F.cross_entropy(own(x), y, reduction="sum") * scales[rank.index] / (2 * BATCH)).backward()
            return model.module[0].weight.grad, rank.total(own[0].weight.grad)

        return with_hpcps(script)

    run = gradient([0.3, 0.9])
    assert run.ranks[0].sizes[-1] != BATCH
    torch.testing.assert_close(*run.results[0])


@pytest.mark.slow
def test_a_term_that_only_some_workers_have_keeps_its_weight():
    def loss_of(out, y, model, rank):
        is_rare = y == 0
        count = rank.total(is_rare.sum()).clamp(min=1)
        return out.square().mean() + (out[is_rare].square().sum() / count if is_rare.any() else out.sum() * 0)

    script = train(loss_of)
    assert_same(with_hpcps(script), with_torch(script)[0])


class Total(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, rank):
        ctx.rank = rank
        return rank.total(tensor)

    @staticmethod
    def backward(ctx, gradient):
        return ctx.rank.total(gradient), None


class SynchronizedNorm(nn.Module):
    """What SyncBatchNorm does on GPUs."""

    def __init__(self, rank):
        super().__init__()
        self.normalize = lambda x: x - Total.apply(x.sum(0), rank) / rank.total(torch.tensor(len(x)))

    def forward(self, x):
        return self.normalize(x)


@pytest.mark.slow
def test_gradients_that_cross_ranks_in_backward_carry_their_weight():
    script = train(LIKE_TORCHRUN["mean"], layers=lambda rank: [SynchronizedNorm(rank)])
    assert_same(with_hpcps(script), with_torch(script)[0])


@pytest.mark.slow
def test_batchnorm_and_dropout_are_named_and_every_worker_gets_two_samples():
    script = train(LIKE_TORCHRUN["mean"], layers=lambda rank: [nn.BatchNorm1d(12), nn.Dropout()])
    run = with_hpcps(script, capacity={"prior": [100, 1]})
    assert "not identical to torchrun's: the model has BatchNorm and dropout" in run.notes
    assert min(run.ranks[1].sizes) == 2


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


NOT_SEPARABLE = {
    "normalized weights": (lambda out, y: (each(out, y) * y.double().softmax(0)).sum(), "statistic"),
    "whitened rewards": (lambda out, y: (each(out, y) * (y - y.double().mean())).mean(), "statistic"),
    "a mean that Python has read": (lambda out, y: (out - out.mean().item()).square().mean(), "statistic"),
    "root of a mean": (lambda out, y: each(out, y).mean().sqrt(), "statistic"),
    "hard examples": (lambda out, y: each(out, y).topk(2).values.mean(), "statistic"),
    "dice": (
        lambda out, y: (1 - (out.sigmoid() * hot(y)).sum(0) / (out.sigmoid() + hot(y)).sum(0)).mean(),
        "statistic",
    ),
    "smoothed count": (lambda out, y: (each(out, y) * (y > 0)).sum() / ((y > 0).sum() + 1), "statistic"),
    "negatives without a gradient": (lambda out, y: (out @ hot(y).T).logsumexp(1).mean(), "in-batch negatives"),
    "distances": (lambda out, y: torch.cdist(out, out + 1).mean(), "in-batch negatives"),
    "neighbors": (lambda out, y: (out - out.roll(1, 0)).square().mean(), "reorders"),
    "weights by place": (lambda out, y: (each(out, y) * torch.arange(len(y))).mean(), "place of a sample"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", NOT_SEPARABLE)
def test_a_loss_that_is_no_sum_over_samples_stays_even(name):
    loss_of, reason = NOT_SEPARABLE[name]
    assert_even(train(lambda out, y, *_: loss_of(out, y)), reason)


def test_a_gradient_that_the_script_averages_itself_keeps_the_batches_even():
    def script(rank):
        model = rank.wrap(make_model())
        weight = model.module[0].weight
        for x, y in rank.loader():
            (extra,) = torch.autograd.grad(model.module(x).square().mean(), weight)
            rank.backward(F.cross_entropy(model(x), y))
            with torch.no_grad():
                weight -= 0.1 * rank.total(extra)
        return flat(model)

    assert_even(script, "without loss.backward()")


def test_the_argument_of_backward_is_part_of_the_loss():
    def script(rank):
        model = rank.wrap(make_model())
        for x, y in rank.loader():
            rank.backward(each(model(x), y).sum(), gradient=torch.tensor(1 / len(y), dtype=torch.float64))
        return model.module[0].weight.grad

    assert_same(with_hpcps(script), with_torch(script)[0])


@pytest.mark.slow
def test_a_later_term_is_checked_and_ends_the_job_if_it_is_unsafe():
    def with_later(term):
        return train(lambda out, y, _, rank: F.cross_entropy(out, y) + (term(out) if len(rank.sizes) > 7 else 0))

    script = with_later(lambda out: out.square().mean())
    assert_same(with_hpcps(script), with_torch(script)[0])
    with pytest.raises(DataError, match="in-batch negatives.* --heterogeneous off"):
        with_hpcps(with_later(lambda out: (out @ out.T).mean()))


@pytest.mark.parametrize("uses_count", [True, False])
def test_an_opaque_loss_is_a_sum_if_it_is_divided_by_the_count_of_transformers(uses_count):
    class WithLoss(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def forward(self, x, y, num_items_in_batch):
            total = OpaqueSum.apply(each(self.layers(x), y), 1.0)
            return total / (num_items_in_batch if uses_count else len(y))

    def script(rank):
        model = rank.wrap(WithLoss())
        for x, y in rank.loader():
            rank.backward(model(x, y, num_items_in_batch=rank.total(y.sum())))
        return model.module.layers[0].weight.grad

    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    assert run.is_uneven == uses_count


def test_an_input_with_two_views_of_each_sample():
    def script(rank):
        model = rank.wrap(make_model())
        for x, y in rank.loader():
            rank.backward(F.cross_entropy(model(torch.cat([x, -x])), y.repeat(2)))
        return torch.cat([param.grad.flatten() for param in model.parameters()])

    assert_same(with_hpcps(script, loss="mean", capacity={"prior": [3, 1]}), with_torch(script)[0])


@pytest.mark.slow
def test_two_backward_passes_through_one_graph():
    def script(rank):
        model = rank.wrap(make_model())
        for x, y in rank.loader():
            with model.no_sync():
                out = model(x)
                rank.backward(F.cross_entropy(out, y), retain_graph=True)
                rank.backward(out.square().mean())
            rank.backward(model(x).mean())
        return torch.cat([param.grad.flatten() for param in model.parameters()])

    assert_same(with_hpcps(script), with_torch(script)[0])


@pytest.mark.slow
@pytest.mark.parametrize("targets", [torch.arange, lambda n: torch.arange(n).roll(4), lambda n: torch.zeros(n).long()])
def test_in_batch_negatives_stay_even(targets):
    script = train(lambda out, y, *_: F.cross_entropy(out @ out.T, targets(len(y))))
    run = with_hpcps(script)
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)
    assert not run.is_uneven and "in-batch negatives" in run.warnings


def test_the_first_lines_name_the_loader_and_the_weights():
    assert with_hpcps(train(LIKE_TORCHRUN["mean"])).notes.splitlines() == [
        "balancing the loader of TensorDataset (200 samples): global batches of 16 samples;"
        " divide a rank's training metrics by the samples that it has seen, not by len(sampler) or batch_size",
        "loss weights: NllLoss is a mean, so each worker is weighted by its number of targets",
    ]


def test_a_loss_that_the_model_returns_among_other_outputs():
    class WithLoss(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = make_model()

        def forward(self, x, y):
            out = self.layers(x)
            return None, y, out, F.cross_entropy(out, y, reduction="sum"), F.mse_loss(out, hot(y))

    def script(rank):
        model = rank.wrap(WithLoss(), find_unused_parameters=True)
        for x, y in rank.loader():
            *_, total, mean = model(x, y)
            rank.backward(total + mean)
        return torch.cat([param.grad.flatten() for param in model.parameters()])

    run = with_hpcps(script)
    assert_same(run, with_torch(script)[0])
    assert not run.warnings


def test_a_checkpointed_loss_is_not_computed_once_more():
    calls = []

    def loss_of(out, y):
        calls.append(len(y))
        return F.cross_entropy(out, y)

    run = with_hpcps(train(lambda out, y, *_: checkpoint(loss_of, out, y, use_reentrant=False)))
    assert len(calls) == 2 * sum(len(rank.sizes) for rank in run.ranks)
    assert "cannot tell how the loss" in run.warnings


@pytest.mark.slow
def test_steady_weights_need_no_wait_before_backward():
    """One worker reaches its loss only after the other has begun its backward pass."""
    began = threading.Event()

    def script(rank):
        model = rank.wrap(make_model())
        for step, (x, y) in enumerate(rank.loader(make_dataset(320))):
            loss = F.cross_entropy(model(x), y)
            if step == 15 and rank.index == 0:
                loss.register_hook(lambda _: began.set())
            assert step != 15 or rank.index == 0 or began.wait(20)
            rank.backward(loss)

    assert not with_hpcps(script).warnings


def test_a_target_that_is_first_ignored_late_is_reported_and_later_batches_are_exact():
    def script(rank):
        model, own = rank.wrap(make_model()), make_model()
        for step, (x, y) in enumerate(rank.loader(make_dataset(320))):
            model.zero_grad()
            rank.backward(F.cross_entropy(model(x), y, ignore_index=0 if step > 15 else -100))
        (F.cross_entropy(own(x), y, ignore_index=0, reduction="sum") / rank.total((y > 0).sum())).backward()
        return model.module[0].weight.grad, rank.total(own[0].weight.grad)

    run = with_hpcps(script)
    torch.testing.assert_close(*run.results[0])
    assert "one batch was weighted like the earlier ones" in run.warnings


@pytest.mark.slow
def test_the_loss_may_change_with_the_model_or_to_another_mean():
    phases = [train(LIKE_TORCHRUN[name]) for name in ("sum over a count of all ranks", "sum over the local size")]
    phases.append(train(lambda out, y, _, rank: F.mse_loss(out, hot(y)) if len(rank.sizes) > 70 else out.mean()))

    def script(rank):
        return torch.cat([phase(rank) for phase in phases])

    run = with_hpcps(script, capacity={"prior": [3, 1], "rebalance": False})
    assert_same(run, with_torch(script)[0])
    assert not run.warnings
