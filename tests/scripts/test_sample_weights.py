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


def train(job, *, num_samples, reduction, habit, clear=None):
    """Return the weights of the samples, in the dense parameter and in the table."""
    model = nn.Module()
    kind = ht.ServerEmbedding if job else nn.Embedding
    model.table = kind.from_pretrained(torch.zeros(num_samples, 1), freeze=False, sparse=True)
    model.dense = nn.Embedding.from_pretrained(torch.zeros(num_samples, 1), freeze=False)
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
    if job:
        job.finish()
    return torch.cat(list(model.state_dict().values()), dim=1)


def run(mode, **options):
    """Return the result of a job, and that of one process."""
    worker = partial(train, **options)
    config = resolve([nested_layer("test", SETTINGS | MODES.get(mode, {"sync_mode": mode}))]).config
    return run_ranks(worker, num_workers=4, config=config).results[0], worker(None)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("habit", "reduction"), [("all skip", "mean"), ("all skip", "sum"), ("some skip", "sum")])
def test_a_skipped_batch_gives_its_weight_to_no_other(mode, habit, reduction):
    torch.testing.assert_close(*run(mode, num_samples=9 * BATCH, reduction=reduction, habit=habit))


@pytest.mark.full(ci=4)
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


@pytest.mark.full(ci=6)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("habit", ["no_sync", "accumulate"])
def test_a_group_without_samples_in_the_last_batch_keeps_its_accumulated_gradient(mode, reduction, habit):
    got, expected = run(mode, num_samples=5 * BATCH + 1, reduction=reduction, habit=habit)
    # A push has one weight, and the last sample changes a group's fraction of its step by at most (5/13) / (4/12).
    torch.testing.assert_close(got[:-1], expected[:-1], rtol=0.16, atol=0)
    assert (got[-1] > 0.38).all(), "the last sample counts by at least its group's fraction of the step"


@pytest.mark.full(ci=6)
@pytest.mark.parametrize("mode", [*MODES, "sync"])
@pytest.mark.parametrize("reduction", ["mean", "sum"])
@pytest.mark.parametrize("clear", CLEAR)
def test_zero_grad_of_a_module_discards_its_gradient_from_no_sync(mode, reduction, clear):
    options = {"reduction": reduction, "habit": "no_sync", "clear": CLEAR[clear]}
    torch.testing.assert_close(*run(mode, num_samples=6 * BATCH, **options))
