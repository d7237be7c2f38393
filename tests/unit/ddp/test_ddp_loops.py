"""However a script draws, keeps and uses its batches, it gets torchrun's parameters while rows move."""

import contextlib
import itertools
import random

import pytest
import torch
from ddp_oracle import epochs, fit, like_torchrun
from ddp_ranks import BATCH, flat, make_dataset, make_model
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate

pytestmark = pytest.mark.slow


def prefetched(batches, depth):
    ahead = list(itertools.islice(batches, depth))
    for batch in batches:
        ahead.append(batch)
        yield ahead.pop(0)
    yield from ahead


def with_peeks(rank, loader):
    for batch in epochs(loader):
        if rank.index == 0:
            next(iter(loader))
        yield batch
        if rank.index == 0:
            next(iter(loader))


def shuffled_by_rank(rank):
    batches = []
    for batch in rank.loader(drop_last=True):
        batches.append(batch)
        yield batch
    random.Random(rank.index).shuffle(batches)
    yield from batches


def some_rows(kept, generator):
    pooled = [torch.cat(each) for each in zip(*kept, strict=True)]
    chosen = generator.sample(range(len(pooled[0])), 5)
    return [each[chosen] for each in pooled]


def replaying(rank, *, appends):
    generator = random.Random(rank.index)
    kept = []
    for batch in rank.loader(drop_last=True):
        kept.append(batch)
        old = some_rows(kept, generator)
        yield from [[torch.cat(pair) for pair in zip(batch, old, strict=True)]] if appends else [batch, old]


def stream(rank, sizes):
    x, y = make_dataset(sum(sizes), seed=rank.index).tensors
    return zip(x.split(sizes), y.split(sizes), strict=True)


def until_any_ends(rank, batches):
    while not rank.total(torch.tensor(int((batch := next(batches, None)) is None))):
        yield batch


def weighted(rank):
    generator = torch.Generator().manual_seed(rank.index)
    return DataLoader(make_dataset(), BATCH, sampler=WeightedRandomSampler(range(200), 96, generator=generator))


def centered(samples):
    x, y = default_collate(samples)
    return x - x.mean(0), y


LOOPS = {
    "ranks prefetch to different depths": lambda rank: prefetched(epochs(rank.loader()), 1 + 4 * rank.index),
    "skipped batches": lambda rank: (each for at, each in enumerate(epochs(rank.loader())) if at > 3 and at % 3),
    "another batch size": lambda rank: itertools.chain(rank.loader(), rank.loader(batch=12)),
    "epochs left early": lambda rank: (x for loader in [rank.loader()] * 3 for x in itertools.islice(loader, 7)),
    "cached batches": lambda rank: itertools.islice(itertools.cycle(rank.loader()), 30),
    "a list that is made once": lambda rank: list(rank.loader()) * 2,
    "one rank peeks": lambda rank: with_peeks(rank, rank.loader()),
    "a dataset per rank": lambda rank: rank.loader(make_dataset(seed=rank.index)),
    "a seed per rank": lambda rank: rank.loader(seed=rank.index),
    "a weighted sampler": weighted,
    "a statistic in collate_fn": lambda rank: rank.loader(collate_fn=centered),
    "kept batches in each rank's order": shuffled_by_rank,
    "a replay buffer": lambda rank: replaying(rank, appends=False),
    "replayed rows in each batch": lambda rank: replaying(rank, appends=True),
    "a stream with short last batches": lambda rank: stream(rank, [BATCH] * 10 + [5 - 4 * rank.index]),
    "a token budget": lambda rank: stream(rank, random.Random(rank.index).sample(range(2, 16), 14)),
    "streams of unequal lengths": lambda rank: until_any_ends(rank, stream(rank, [BATCH] * (10 + rank.index))),
    "two loaders": lambda rank: (
        (x + other, y) for (x, y), (other, _) in zip(rank.loader(), rank.loader(seed=1), strict=True)
    ),
}


@pytest.mark.parametrize("name", LOOPS)
def test_batches_from_anywhere(name):
    assert not like_torchrun(lambda rank: fit(rank, rank.wrap(make_model()), LOOPS[name](rank))).warnings


@pytest.mark.parametrize("short", [0, 1])
@pytest.mark.parametrize("dummy_size", [1, BATCH])
def test_a_rank_without_batches_may_run_dummies(short, dummy_size):
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        own = stream(rank, [BATCH] * (8 if rank.index == short else 12))
        while rank.total(torch.tensor(int((batch := next(own, None)) is not None))):
            x, y = batch or make_dataset(dummy_size).tensors
            optimizer.zero_grad()
            rank.backward(cross_entropy(model(x), y) * (batch is not None))
            optimizer.step()
        return flat(model)

    run = like_torchrun(script, moves=None)
    assert [rank.sizes[7] for rank in run.ranks] == [12, 4] and not run.warnings


def skips_other_sizes(rank, model, optimizer, x, y):
    if len(x) == BATCH:
        rank.backward(cross_entropy(model(x), y))


def rate_by_samples(rank, model, optimizer, x, y):
    optimizer.param_groups[0]["lr"] += 1e-3 * len(x)
    rank.backward(cross_entropy(model(x), y))


def gradients_by_size(rank, model, optimizer, x, y):
    rank.backward(cross_entropy(model(x), y, reduction="sum"))
    for param in model.parameters():
        param.grad /= len(x)


def own_micro_batches(rank, model, optimizer, x, y):
    for number, (inputs, targets) in enumerate(zip(x.split(4), y.split(4), strict=True), 1):
        with model.no_sync() if 4 * number < len(x) else contextlib.nullcontext():
            rank.backward(cross_entropy(model(inputs), targets))


def two_views(rank, model, optimizer, x, y):
    first, second = model(torch.cat([x, -x])).chunk(2)
    rank.backward(cross_entropy(first, y) + (first - second).square().mean())


def adversarial(rank, model, optimizer, x, y):
    (slope,) = torch.autograd.grad(cross_entropy(model(x.requires_grad_()), y), x)
    rank.backward(cross_entropy(model((x + 0.1 * slope.sign()).detach()), y))


def sharpness_aware(rank, model, optimizer, x, y):
    rank.backward(cross_entropy(model(x), y))
    moves = [0.05 * param.grad for param in model.parameters()]
    torch._foreach_add_([param.data for param in model.parameters()], moves)
    optimizer.zero_grad()
    rank.backward(cross_entropy(model(x), y))
    torch._foreach_sub_([param.data for param in model.parameters()], moves)


def pseudo_labels(rank, model, optimizer, x, y):
    with torch.no_grad():
        guesses = model(-x).argmax(1)
    rank.backward(cross_entropy(model(x), guesses))


def penalized(rank, model, optimizer, x, y):
    rank.backward(cross_entropy(model(x), y) + 0.01 * sum(param.square().sum() for param in model.parameters()))


def gradient_argument(rank, model, optimizer, x, y):
    rank.backward(cross_entropy(model(x), y, reduction="none"), gradient=x[:, 0].softmax(0))


STEPS = [
    skips_other_sizes, rate_by_samples, gradients_by_size, own_micro_batches, two_views, adversarial,
    sharpness_aware, pseudo_labels, penalized, gradient_argument,
]  # fmt: skip


def training(step):
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for x, y in rank.loader():
            optimizer.zero_grad()
            step(rank, model, optimizer, x, y)
            optimizer.step()
        return flat(model)

    return script


@pytest.mark.parametrize("step", STEPS)
def test_steps_of_any_kind(step):
    assert not like_torchrun(training(step)).warnings


def local_gradient(rank, model, optimizer, x, y):
    """As the adaptive weight of VQGAN, but through the unwrapped module."""
    weight = model.module[0].weight
    (own,) = torch.autograd.grad(model.module(x).square().mean(), weight)
    rank.backward(cross_entropy(model(x), y))
    weight.grad += rank.total(own)


def test_a_pass_of_the_unwrapped_module_keeps_its_rows():
    like_torchrun(training(local_gradient))


@pytest.mark.parametrize(
    ("between", "moves"),
    [
        (lambda model: torch.nn.utils.clip_grad_norm_(model.parameters(), 1e6), False),
        (lambda model: [each.grad.data.clamp_(-0.01, 0.01) for each in model.parameters()], False),
        (lambda model: model.zero_grad(set_to_none=False), False),
        (lambda model: [each.grad.norm() for each in model.parameters()], True),
    ],
    ids=["may clip", "clamps data", "discards", "reads"],
)
def test_rows_stay_if_a_gradient_is_changed_before_its_reduction(between, moves):
    def step(rank, model, optimizer, x, y):
        with model.no_sync():
            rank.backward(cross_entropy(model(-x), y))
        between(model)
        rank.backward(cross_entropy(model(x), y))

    run = like_torchrun(training(step), moves=moves)
    assert ("changes its gradient before it is reduced" in run.warnings) != moves


def test_evaluation_gives_the_metrics_of_torchrun():
    def script(rank):
        model = rank.wrap(make_model())
        loader = rank.loader()
        metrics = []
        for _ in range(2):
            fit(rank, model.train(), loader)
            with torch.no_grad():
                correct = sum((model.eval()(x).argmax(1) == y).sum() for x, y in loader)
            metrics.append(correct / len(loader.sampler))
            metrics += [model(x).detach().mean() for x, _ in loader]
        return flat(model), metrics

    assert not like_torchrun(script).warnings
