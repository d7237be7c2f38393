"""Padded batches are split by length where that is shown to keep the gradient."""

import itertools
import random

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, flat, with_hpcps, with_torch
from hypothesis import given
from hypothesis import strategies as st
from ranks import seeded
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from hpcps.ddp.data.datasets import probe_lengths
from hpcps.ddp.data.lengths import LengthSplit
from hpcps.errors import DataError

BY_LENGTH = "are split by length"


@pytest.mark.parametrize(
    ("partition", "known_elems", "expected"),
    [
        ((4, 4), 400, [[90, 100], [10, 10, 10, 10, 20, 20]]),
        ((6, 2), 400, [[20, 90, 100], [10, 10, 10, 10, 20]]),
        ((4, 4), 0, None),  # no worker is known to hold more than four rows, and equal ones gain nothing
    ],
)
def test_the_cut_levels_the_padded_cost(partition, known_elems, expected):
    lengths = [[10, 100, 20, 10], [90, 10, 10, 20]]
    found = LengthSplit(multiple=1, known_elems=known_elems, caps=(8, 8)).decide(lengths, partition, least=2)
    pooled = lengths[0] + lengths[1]
    assert (found and [sorted(pooled[at] for at in part) for part in found]) == expected


@given(st.data(), st.integers(2, 5), st.integers(2, 6), st.sampled_from([1, 8]), st.integers(0, 2000))
def test_every_sample_is_placed_once_and_within_memory(data, num_workers, size, multiple, known_elems):
    def each_worker(values):
        return data.draw(st.lists(values, min_size=num_workers, max_size=num_workers))

    lengths = each_worker(st.lists(st.integers(1, 300), min_size=size, max_size=size))
    partition = each_worker(st.integers(1, 12))
    caps = each_worker(st.integers(size, 30))
    parts = LengthSplit(multiple=multiple, known_elems=known_elems, caps=tuple(caps)).decide(
        lengths, partition, least=2
    )
    if parts is None:
        assert len(set(partition)) == 1  # the sorted batch in even parts always fits
        return
    pooled = list(itertools.chain(*lengths))
    assert sorted(itertools.chain(*parts)) == list(range(len(pooled)))
    for part, speed, cap in zip(parts, partition, caps, strict=True):
        width = -(-max(pooled[at] for at in part) // multiple) * multiple
        assert 2 <= len(part) <= cap
        assert len(part) * width <= max(1, speed * num_workers / sum(partition)) * max(known_elems, size * width) + 1e-6


def texts(size=240, seed=0):
    generator = torch.Generator().manual_seed(seed)
    lengths = (3 + 60 * torch.rand(size, generator=generator) ** 3).long().tolist()
    return [{"ids": torch.randint(1, 20, (n,), generator=generator).tolist(), "y": n % 3} for n in lengths]


def collate(samples, side="right"):
    ids = pad_sequence([torch.tensor(each["ids"]) for each in samples], batch_first=True, padding_side=side)
    return ids, torch.tensor([each["y"] for each in samples])


POOLINGS = {
    "masked": lambda h, mask: (h * mask).sum(1) / mask.sum(1),
    "unmasked mean": lambda h, mask: h.mean(1),
    "unmasked maximum": lambda h, mask: h.amax(1),
    "mean of masked values": lambda h, mask: (h * mask).mean(1),
    "divided by the width": lambda h, mask: (h * mask).sum(1) / h.size(1),
    "last position": lambda h, mask: h[:, -1],
}


class Classifier(nn.Module):
    def __init__(self, pooling):
        super().__init__()
        self.embedding = nn.Embedding(20, 5)
        self.layer = nn.Linear(5, 5)
        self.head = nn.Linear(5, 3)
        self.pooling = POOLINGS[pooling]
        self.elems = []

    def forward(self, ids):
        self.elems.append(ids.numel())
        return self.head(self.pooling(self.layer(self.embedding(ids)).tanh(), (ids > 0).unsqueeze(-1)))


def train(pooling="masked", *, batches=lambda rank: rank.loader(texts(), collate_fn=collate)):
    def script(rank):
        with seeded(0):
            module = Classifier(pooling).double()
        model = rank.wrap(module)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for ids, y in batches(rank):
            optimizer.zero_grad()
            rank.backward(F.cross_entropy(model(ids), y))
            optimizer.step()
        return flat(model), module.elems

    return script


def cost(results, speeds):
    steps = list(zip(*(elems for _, elems in results), strict=True))[5:-1]
    return sum(max(elems / speed for elems, speed in zip(step, speeds, strict=True)) for step in steps)


@pytest.mark.slow
@pytest.mark.parametrize(("speeds", "gain"), [([1, 1], 1.3), ([3, 1], 2.6), ([3, 1, 2], 2.6)])
def test_a_masked_model_gets_torchruns_result_with_less_padding(speeds, gain):
    """Sizes alone halve the rows of the slowest worker."""
    script = train(batches=lambda rank: rank.loader(texts(360), collate_fn=collate))
    run = with_hpcps(script, len(speeds), capacity={"prior": speeds, "rebalance": False, "warmup_steps": 1000})
    expected = with_torch(script, len(speeds))
    assert BY_LENGTH in run.notes
    assert not run.warnings
    torch.testing.assert_close(run.results[0][0], expected[0][0], atol=1e-10, rtol=0)
    assert cost(expected, speeds) > gain * cost(run.results, speeds)


@pytest.mark.slow
@pytest.mark.parametrize("pooling", list(POOLINGS)[1:])
def test_a_loss_that_depends_on_the_padding_keeps_the_order(pooling):
    run = with_hpcps(train(pooling))
    assert BY_LENGTH not in run.notes
    assert "cannot confirm that the loss ignores the padding" in run.notes


@pytest.mark.slow
def test_padding_on_the_left_keeps_the_order():
    run = with_hpcps(train(batches=lambda rank: rank.loader(texts(), collate_fn=lambda each: collate(each, "left"))))
    assert "cannot confirm that the loss ignores the padding" in run.notes


@pytest.mark.slow
def test_a_fixed_width_is_cut_by_speed_alone():
    def fixed(samples):
        ids, y = collate(samples)
        return F.pad(ids, (0, 64 - ids.size(1))), y

    run = with_hpcps(train(batches=lambda rank: rank.loader(texts(), collate_fn=fixed)))
    assert "padded" not in run.notes
    assert set(run.ranks[0].sizes[5:]) == {12}


class Texts:
    def __init__(self, effect):
        self.samples = texts()
        self.effect = effect
        self.count = 0
        self.cache = {}
        self.generator = random.Random(0)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        self.effect(self, index)
        return self.samples[index]


EFFECTS = {
    "needs a worker": lambda data, index: torch.utils.data.get_worker_info().id,
    "torch's generator": lambda data, index: torch.rand(1),
    "Python's generator": lambda data, index: random.random(),
    "own generator": lambda data, index: data.generator.random(),
    "counter": lambda data, index: setattr(data, "count", data.count + 1),
    "cache": lambda data, index: data.cache.setdefault(index, 0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", EFFECTS)
def test_a_read_with_a_side_effect_is_found_and_leaves_no_trace(name):
    data = Texts(EFFECTS[name])
    assert probe_lengths(data, range(8)) is None
    assert (data.count, data.cache) == (0, {})


def test_a_plain_read_gives_the_lengths():
    data = Texts(lambda *_: None)
    assert probe_lengths(data, range(8)).lengths == [len(each["ids"]) for each in data.samples[:8]]


@pytest.mark.slow
def test_a_slow_dataset_is_not_read_for_its_lengths():
    def batches(rank):
        return itertools.islice(rank.loader(Texts(lambda *_: sum(range(300_000))), collate_fn=collate), 5)

    assert "would take too long" in with_hpcps(train(batches=batches)).notes


@pytest.mark.slow
def test_lengths_that_begin_to_differ_between_workers_end_the_job():
    def batches(rank):
        data = texts()
        for number, batch in enumerate(rank.loader(data, collate_fn=collate)):
            if number == 6 and rank.index:
                data[:] = texts(seed=1)
            yield batch

    with pytest.raises(DataError, match="different lengths for the same global batch"):
        with_hpcps(train(batches=batches))


class TokenBudget:
    """Batches of similar lengths with at most 200 padded tokens."""

    def __init__(self, samples, rank):
        self.rank = rank.index
        self.num_replicas = rank.size
        self.all = [[]]
        for index in sorted(range(len(samples)), key=lambda index: len(samples[index]["ids"])):
            if (len(self.all[-1]) + 1) * len(samples[index]["ids"]) > 200 or len(self.all[-1]) == 3 * BATCH:
                self.all.append([])
            self.all[-1].append(index)
        random.Random(0).shuffle(self.all)

    def __iter__(self):
        yield from self.all[: len(self.all) // 2 * 2][self.rank :: 2]


@pytest.mark.slow
@pytest.mark.parametrize("has_lengths", [True, False])
def test_batches_that_fill_a_token_budget_stay_within_it(has_lengths):
    def batches(rank):
        data = Texts(EFFECTS["counter"] if not has_lengths else lambda *_: None)
        loader = rank.session.balance(
            DataLoader(data, batch_sampler=TokenBudget(data.samples, rank), collate_fn=collate)
        )
        return itertools.chain(loader, loader)

    run = with_hpcps(train(batches=batches))
    assert (BY_LENGTH in run.notes) == has_lengths
    assert ("might not fit in memory" in run.warnings) != has_lengths
    assert max(run.results[0][1]) <= (300 if has_lengths else 200)
    assert max(run.results[1][1]) <= 200
