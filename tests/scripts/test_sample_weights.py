"""With several groups, every sample counts, and training moves the model as far as one process does.

Each sample has its own dense element and table row, with a constant gradient, so the result shows the sample's weight.
"""

from __future__ import annotations

import contextlib
import itertools
from functools import partial

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import hpcps.torch as ht
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import DataError

pytestmark = pytest.mark.slow

BATCH = 12
SETTINGS = {
    "capacity": {"prior": [4, 4, 2, 2], "rebalance": False, "warmup_steps": 1000},
    "staleness": {"decay": "none", "lookahead": False},
}
"""The first two workers have 8 samples of each batch."""
MODES = {
    "local steps": {"sync_mode": "hybrid", "sync_group_size": 2, "local_steps": 4},
    "hybrid": {"sync_mode": "hybrid", "sync_group_size": 2, "local_steps": "off"},
    "async": {"sync_mode": "async", "local_steps": "off"},
}
ALL_MODES = MODES | {"sync": {"sync_mode": "sync"}, "merged steps": MODES["local steps"] | {"local_steps": 1}}
CLEAR = {
    "to None": lambda model: model.zero_grad(),
    "in place": lambda model: model.zero_grad(set_to_none=False),
    "one layer": lambda model: model.dense.zero_grad(),
    "one table": lambda model: model.table.zero_grad(),
    "another model": lambda model: nn.Identity().zero_grad(),
}


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def make_model(job, num_samples):
    model = nn.Module()
    kind = ht.ServerEmbedding if job else nn.Embedding
    model.table = kind.from_pretrained(torch.zeros(num_samples, 1), freeze=False, sparse=True)
    model.dense = nn.Embedding.from_pretrained(torch.zeros(num_samples, 1), freeze=False)
    return model


def weights_of(model, job):
    """Return the weights of the samples, in the dense parameter and in the table."""
    if job:
        job.finish()
    return torch.cat(list(model.state_dict().values()), dim=1)


def train(job, *, num_samples, reduction, habit, clear=None):
    model = make_model(job, num_samples)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    samples = torch.arange(num_samples)
    batches = DataLoader(samples, BATCH)
    if job:
        optimizer = ht.DistributedOptimizer(optimizer, model, job)
        batches = ht.DistributedLoader(Stream(samples) if habit == "stream" else samples, BATCH, job, shuffle=False)
    if habit == "own batches":
        own = [each[job.worker_index :: 4] if job else each for each in samples.split(BATCH)]
        batches = itertools.chain(batches, own)
    for index, ids in enumerate(batches):
        if index % 3 == 0 and habit in ("all skip", "some skip"):
            if habit == "all skip" or (job and job.worker_index > 1):
                continue
            ids = ids[:8]
        accumulates = habit in ("no_sync", "accumulate") and index % 2 == 0
        with optimizer.no_sync() if job and accumulates and habit == "no_sync" else contextlib.nullcontext():
            scores = model.dense(ids) + model.table(ids)
            if job and habit == "tokens":
                optimizer.set_batch_weight(len(ids) * 20 ** (index % 2))
            loss = nn.functional.nll_loss(scores, torch.zeros_like(ids), reduction="sum")
            (loss if reduction == "sum" else (-scores).mean()).backward()
        if not accumulates:
            optimizer.step()
            optimizer.zero_grad()
        elif clear:
            clear(model)
    return weights_of(model, job)


def run(mode, loop=train, **options):
    """Return the result of a job, and that of one process."""
    worker = partial(loop, **options)
    config = resolve([nested_layer("test", SETTINGS | ALL_MODES[mode])]).config
    return run_ranks(worker, num_workers=4, config=config).results[0], worker(None)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("habit", "reduction"), [("all skip", "mean"), ("all skip", "sum"), ("some skip", "sum")])
def test_a_skipped_batch_gives_its_weight_to_no_other(mode, habit, reduction):
    torch.testing.assert_close(*run(mode, num_samples=9 * BATCH, reduction=reduction, habit=habit))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("tail", [1, 7])
@pytest.mark.parametrize("habit", ["", "stream"])
def test_a_short_batch_counts_as_one_step(mode, reduction, tail, habit):
    got, expected = run(mode, num_samples=7 * BATCH + tail, reduction=reduction, habit=habit)
    torch.testing.assert_close(got.sum(0), expected.sum(0))


@pytest.mark.parametrize("mode", MODES)
def test_a_step_with_many_tokens_takes_no_weight_from_other_steps(mode):
    torch.testing.assert_close(*run(mode, num_samples=20 * BATCH, reduction="mean", habit="tokens"))


@pytest.mark.parametrize("mode", MODES)
def test_a_sum_outside_the_loader_covers_all_groups(mode):
    torch.testing.assert_close(*run(mode, num_samples=5 * BATCH, reduction="sum", habit="own batches"))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("habit", ["no_sync", "accumulate"])
def test_a_group_without_samples_in_the_last_batch_keeps_its_accumulated_gradient(mode, reduction, habit):
    got, expected = run(mode, num_samples=5 * BATCH + 1, reduction=reduction, habit=habit)
    # A period has one weight, and the last sample changes a group's fraction of its step by at most (5/13) / (4/12).
    torch.testing.assert_close(got, expected, rtol=0.16 if mode == "local steps" else 1e-5, atol=0)


@pytest.mark.parametrize("mode", [*MODES, "sync"])
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("clear", CLEAR)
def test_zero_grad_of_a_module_discards_its_gradient_from_no_sync(mode, reduction, clear):
    options = {"reduction": reduction, "habit": "no_sync", "clear": CLEAR[clear]}
    torch.testing.assert_close(*run(mode, num_samples=6 * BATCH, **options))


def accumulate(job, *, script, tail, reduction, no_sync):
    """Epochs of two whole batches and a short one. A letter per batch: b backward, s also step, c clear, - skip."""
    num_samples = 2 * BATCH + tail
    model = make_model(job, 2 * num_samples)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    batches = DataLoader(torch.arange(num_samples), BATCH)
    if job:
        optimizer = ht.DistributedOptimizer(optimizer, model, job)
        batches = ht.DistributedLoader(batches.dataset, BATCH, job, shuffle=False)
    for epoch, letters in enumerate(script.split()):
        for index, samples in enumerate(batches):
            if letters[index] == "-":
                continue
            ids = samples + epoch * num_samples
            is_local = job and letters[index] != "s" and index in no_sync
            with optimizer.no_sync() if is_local else contextlib.nullcontext():
                scores = model.dense(ids) + model.table(ids)
                nn.functional.nll_loss(scores, torch.zeros_like(ids), reduction=reduction).backward()
            if letters[index] == "s":
                optimizer.step()
            if letters[index] != "b":
                optimizer.zero_grad()
    if letters.endswith("b"):
        optimizer.step()
    return weights_of(model, job)


@pytest.mark.parametrize("mode", ["hybrid", "async", "merged steps"])
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("no_sync", [(), (1,), (0, 1, 2)], ids=["reduced", "mixed", "no_sync"])
@pytest.mark.parametrize("tail", [1, 7])
@pytest.mark.parametrize("script", ["bbs bbs", "bsb sbs", "sbb bbs", "bsc bbs", "sb- bbs", "sbb"])
def test_each_accumulated_batch_counts_by_its_own_fraction(mode, reduction, no_sync, tail, script):
    torch.testing.assert_close(*run(mode, accumulate, script=script, tail=tail, reduction=reduction, no_sync=no_sync))


@pytest.mark.parametrize("mode", ["hybrid", "merged steps"])
@pytest.mark.parametrize("worker", [0, 1])
def test_a_batch_that_one_worker_clears_is_refused(mode, worker):
    def loop(job):
        own = "c" if job and job.worker_index == worker else "b"
        return accumulate(job, script=f"bs{own} bbs", tail=7, reduction="sum", no_sync=(0, 1, 2))

    with pytest.raises(DataError, match=r"has cleared them alone.*job\.any"):
        run(mode, loop)


@pytest.mark.parametrize("mode", ["hybrid", "async"])
def test_hooks_and_local_gradients_do_not_show_the_fraction_of_a_discarded_batch(mode):
    def loop(job):
        model = nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        batches = DataLoader(torch.ones(BATCH + 7, 1), BATCH)
        if job:
            optimizer = ht.DistributedOptimizer(optimizer, model, job)
            batches = ht.DistributedLoader(batches.dataset, BATCH, job)
        seen = []
        model.weight.register_hook(lambda gradient: seen.append(gradient.item()))
        for x in batches:
            optimizer.zero_grad()
            with optimizer.no_sync() if job else contextlib.nullcontext():
                model(x).mean().backward()
            seen.append(model.weight.grad.item())
        optimizer.step()
        return torch.tensor(seen)

    torch.testing.assert_close(*run(mode, loop))
