"""A script that trains on another batch than the loader's latest gets the updates of one process, or an error."""

from __future__ import annotations

import contextlib
import itertools
from collections import deque
from functools import partial

import pytest
import torch
from beside_pytorch import DATA, check, loader_of, make_model, run, weights, wrap
from ranks import run_ranks
from torch.nn.functional import cross_entropy, mse_loss

from hpcps.errors import DataError

REFUSED = "another batch than the loader's latest"


def ahead(batches, depth=1):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > depth:
            yield held.popleft()
    yield from held


def classes(outputs, y):
    return cross_entropy(outputs, y.argmax(1))


def train(
    job, fetch=ahead, *, criterion=mse_loss, batch=13, sets_weight=False, every=1, history=None, views=1, **options
):
    model = make_model()
    optimizer = wrap(torch.optim.SGD(model.parameters(), lr=0.01), model, job, **options)
    loader = loader_of(job, batch)
    for number, (x, y) in enumerate((each for _ in range(2) for each in fetch(loader)), 1):
        if job and sets_weight:
            optimizer.set_batch_weight(len(x))
        with optimizer.no_sync() if job and number % every else contextlib.nullcontext():
            criterion(model(torch.cat([x] * views)), torch.cat([y] * views)).backward()
        if number % every == 0:
            optimizer.step()
            optimizer.zero_grad()
            if history is not None:
                history[number] = weights(model)
    return weights(model)


FETCHES = {
    "one ahead": ahead,
    "two ahead": partial(ahead, depth=2),
    "list": list,
    "cycle": lambda loader: itertools.islice(itertools.cycle(loader), 8),
}


def across_epochs(loader):
    return ahead(itertools.chain(loader, loader))


LOSSES = {
    "mean": {},
    "classes": {"criterion": classes},
    "not inspected": {"loss": "mean"},
    "flattened": {"views": 16},
    "flattened, not inspected": {"views": 16, "loss": "mean"},
    "accumulated": {"loss": "mean", "every": 2},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fetch", "loss"),
    [
        pytest.param(fetch, loss, id=f"{name}-{loss}")
        for name, fetch in (FETCHES | {"across epochs": across_epochs}).items()
        for loss in LOSSES
    ],
)
def test_the_job_ends_before_its_first_wrong_update(fetch, loss):
    found, expected = {}, {}
    train(None, fetch, history=expected, **LOSSES[loss])
    with pytest.raises(DataError, match=REFUSED):
        run(partial(train, fetch=fetch, history=found, **LOSSES[loss]))
    assert bool(found) == (fetch is not list)
    torch.testing.assert_close(found, {number: expected[number] for number in found})


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"loss": "mean"}, id="not inspected"),
        pytest.param({"fetch": list, "loss": "mean", "views": 3, "batch": 20}, id="kept, not inspected"),
        pytest.param({"every": 2, "batch": 11}, id="accumulated"),
        pytest.param({"batch": 29, "sets_weight": True}, id="a worker without samples"),
    ],
)
def test_a_prefetcher_is_refused_without_a_readable_weight(options):
    with pytest.raises(DataError, match=REFUSED):
        run(partial(train, **options))


def skipping(loader):
    return itertools.islice(loader, 1, None)


def peeking(loader):
    next(iter(loader))
    return loader


def after_a_pass_without_gradients(loader):
    yield from loader
    list(loader)
    yield DATA[:6]


def by_class(outputs, y):
    """Its last activations have one value per class, and hpcps cannot read how it is reduced."""
    return (outputs - y).square().mean(0).abs().sum()


def filtered(outputs, y):
    is_kept = y[:, 0] < 1
    return classes(outputs[is_kept], y[is_kept])


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"sets_weight": True}, id="own weight"),
        pytest.param({"criterion": partial(mse_loss, reduction="sum")}, id="sum"),
        pytest.param({"fetch": skipping}, id="skips"),
        pytest.param({"fetch": skipping, "loss": "mean", "batch": 29}, id="skips, not inspected"),
        pytest.param({"fetch": skipping, "criterion": filtered, "batch": 20}, id="skips and filters"),
        pytest.param({"fetch": after_a_pass_without_gradients, "loss": "mean", "batch": 29}, id="evaluates"),
        pytest.param({"fetch": skipping, "criterion": by_class, "loss": "mean", "batch": 7}, id="skips, by class"),
        pytest.param({"fetch": skipping, "loss": "mean", "every": 2}, id="skips and accumulates"),
        pytest.param({"fetch": skipping, "sets_weight": True, "views": 2, "batch": 7}, id="skips, with two views"),
        pytest.param({"fetch": peeking}, id="peeks"),
        pytest.param({"fetch": lambda loader: itertools.chain(skipping(loader), [DATA[:6]])}, id="own batch"),
    ],
)
def test_a_script_whose_weights_are_right_equals_one_process(options):
    check(partial(train, **options))


@pytest.mark.parametrize("fetch", FETCHES)
def test_so_does_one_with_equal_batch_sizes(fetch):
    script = partial(train, fetch=FETCHES[fetch], batch=14)
    torch.testing.assert_close(run_ranks(script, num_workers=2).results, [script(None)] * 2)


def test_a_script_may_weight_kept_batches_itself():
    def criterion(outputs, y):
        return mse_loss(outputs, y, reduction="sum") / 40

    check(partial(train, fetch=list, batch=20, loss="sum", criterion=criterion))
