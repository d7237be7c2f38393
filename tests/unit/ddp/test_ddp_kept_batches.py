"""Batches that a script keeps and trains on again, and dummy batches, give torchrun's parameters or a warning."""

import itertools
import random

import pytest
import torch
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler


def training(batches, loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]), *, build=make_model):
    def script(rank):
        model = rank.wrap(build())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
        for batch in batches(rank):
            optimizer.zero_grad()
            rank.backward(loss(model, batch))
            optimizer.step()
        return flat(model)

    return script


def like_torchrun(script, num_workers=2):
    run = with_hpcps(script, num_workers)
    torch.testing.assert_close(run.results, with_torch(script, num_workers), atol=1e-9, rtol=0)
    return run


def colliding(rank):
    """The first worker's part of the short last batch has the even size."""
    return rank.loader(make_dataset(14 * BATCH * rank.size + {2: 10, 3: 15}[rank.size]))


def listed_each_epoch(rank):
    loader = colliding(rank)
    for epoch in range(4):
        batches = list(loader)
        random.Random(epoch).shuffle(batches)
        yield from batches * 2


def copies(batches):
    """As ``.to(device)`` makes them."""
    return ([each.clone() for each in batch] for batch in batches)


KEPT = {
    "cycle of copies": lambda rank: copies(itertools.islice(itertools.cycle(colliding(rank)), 50)),
    "cycle": lambda rank: itertools.islice(itertools.cycle(colliding(rank)), 50),
    "a list per epoch": listed_each_epoch,
    "three passes": lambda rank: (batch for batch in colliding(rank) for _ in range(3)),
}


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 3])
@pytest.mark.parametrize("name", KEPT)
def test_a_kept_batch_keeps_its_weight(name, num_workers):
    run = like_torchrun(training(KEPT[name]), num_workers)
    assert run.is_uneven and not run.warnings


@pytest.mark.slow
def test_a_list_that_is_made_once_is_named():
    run = like_torchrun(training(lambda rank: list(rank.loader()) * 3))
    assert not run.is_uneven and "has read beforehand" in run.warnings


class TimeMajor(torch.nn.Module):
    def forward(self, inputs):
        return inputs.t()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cycle", "cycle of copies"])
def test_a_kept_batch_whose_samples_are_not_the_first_dimension(name):
    def loss(model, batch):
        return cross_entropy(model(batch[0].t()), batch[1])

    run = like_torchrun(training(KEPT[name], loss, build=lambda: torch.nn.Sequential(TimeMajor(), make_model())))
    assert "balancing the loader" in run.notes and not run.warnings


def replaying(choose, *, after=1):
    def batches(rank):
        generator = random.Random(rank.index)
        kept = []
        for batch in rank.loader(drop_last=True):
            yield from choose(batch, kept, generator) if len(kept) >= after else [batch]
            kept.append(batch)

    return batches


def some_rows(kept, generator):
    pooled = [torch.cat(each) for each in zip(*kept, strict=True)]
    chosen = generator.sample(range(len(pooled[0])), 5)
    return [each[chosen] for each in pooled]


REPLAYS = {
    "batches": lambda batch, kept, generator: [batch, generator.choice(kept)],
    "rows": lambda batch, kept, generator: [batch, some_rows(kept, generator)],
    "appended rows": lambda batch, kept, generator: [
        [torch.cat(pair) for pair in zip(batch, some_rows(kept, generator), strict=True)]
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REPLAYS)
def test_a_replay_buffer_keeps_the_batches_of_torchrun(name):
    run = like_torchrun(training(replaying(REPLAYS[name])))
    assert "balancing the loader" not in run.notes and "replay buffer" in run.warnings


@pytest.mark.slow
def test_a_replay_in_the_same_loss_keeps_the_batches_of_torchrun():
    def loss(model, parts):
        return sum(cross_entropy(model(x), y) for x, y in parts)

    def batches(rank):
        kept = []
        for batch in rank.loader(drop_last=True):
            yield [batch, *copies(kept[:1])]
            kept.append(batch)

    run = like_torchrun(training(batches, loss))
    assert not run.is_uneven and "replay buffer" in run.warnings


def shuffled_by_rank(rank):
    batches = []
    for batch in rank.loader(drop_last=True):
        batches.append(batch)
        yield batch
    random.Random(rank.index).shuffle(batches)
    yield from batches


@pytest.mark.slow
@pytest.mark.parametrize(
    "batches", [shuffled_by_rank, *(replaying(each, after=8) for each in REPLAYS.values())], ids=["shuffle", *REPLAYS]
)
def test_a_replay_that_begins_after_batches_were_cut_is_named(batches):
    run = with_hpcps(training(batches))
    assert "may have other samples than under torchrun" in run.warnings and torch.equal(*run.results)


def copies_by_rank(rank):
    batches = []
    for batch in rank.loader(drop_last=True):
        batches.append(batch)
        yield batch
    batches = batches[8:]  # all of these have the same local size
    random.Random(rank.index).shuffle(batches)
    yield from copies(batches)


@pytest.mark.slow
@pytest.mark.parametrize(
    "batches",
    [copies_by_rank, replaying(lambda batch, kept, _: [batch, *copies(kept[-2:-1])], after=10)],
    ids=["after the end", "between batches"],
)
def test_a_copy_of_an_earlier_batch_of_the_current_size_is_named(batches):
    run = with_hpcps(training(batches))
    assert "may have other samples than under torchrun" in run.warnings and torch.equal(*run.results)


@pytest.mark.slow
def test_a_copy_of_the_latest_batch_is_no_replay():
    run = like_torchrun(training(replaying(lambda batch, kept, _: [batch, *copies([batch])], after=8)))
    assert run.is_uneven and not run.warnings


class Cast(torch.nn.Module):
    def forward(self, inputs):
        return inputs[:, :6].double()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.uint16, torch.float32])
def test_two_passes_on_sparse_inputs_are_no_replay(dtype):
    def batches(rank):
        words = torch.rand(2, 240, 2000, generator=torch.Generator().manual_seed(0)) < 0.005
        return rank.loader(torch.utils.data.TensorDataset(*words.to(dtype)))

    def loss(model, pair):
        return (model(pair[0]) * model(pair[1])).mean()

    run = like_torchrun(training(batches, loss, build=lambda: torch.nn.Sequential(Cast(), make_model())))
    assert run.ranks[0].sizes[-1] > BATCH and not run.warnings


def stream(rank):
    x, y = make_dataset(BATCH * (22 - 8 * rank.index) + 3, seed=rank.index).tensors
    batches = copies(zip(x.split(BATCH), y.split(BATCH), strict=True))
    return batches if rank.session is None else rank.session.streams.begin_pass(stream).batches(batches)


@pytest.mark.slow
@pytest.mark.parametrize("last", [(4, 4), (5, 3), (4, 12)])
def test_a_kept_batch_of_a_stream_keeps_its_weight(last):
    def batches(rank):
        x, y = make_dataset(BATCH * 14 + last[rank.index], seed=rank.index).tensors
        sizes = [BATCH] * 14 + [last[rank.index]]
        own = copies(zip(x.split(sizes), y.split(sizes), strict=True))
        own = own if rank.session is None else rank.session.streams.begin_pass(batches).batches(own)
        return copies(itertools.islice(itertools.cycle(own), 45))

    run = like_torchrun(training(batches))
    assert max(run.ranks[0].sizes) > BATCH and not run.warnings


class Unpadded(DistributedSampler):
    def __iter__(self):
        return iter(range(self.rank, 400 - 150 * self.rank, self.num_replicas))

    def __len__(self):
        return len(list(iter(self)))


def unpadded(rank):
    dataset = make_dataset(400)
    loader = DataLoader(dataset, BATCH, sampler=Unpadded(dataset, rank.size, rank.index), drop_last=True)
    return iter(loader if rank.session is None else rank.session.balance(loader))


DUMMIES = {
    "full": lambda seen: make_dataset(BATCH).tensors,
    "one sample": lambda seen: make_dataset(1).tensors,
    "a cut batch": lambda seen: seen[-3],
}


@pytest.mark.slow
@pytest.mark.parametrize("dummy", DUMMIES)
@pytest.mark.parametrize("source", [stream, unpadded])
def test_a_rank_without_batches_may_run_dummies(source, dummy):
    def batches(rank):
        own = source(rank)
        seen = []
        while rank.total(torch.tensor(int((batch := next(own, None)) is not None))):
            seen += [batch] if batch else []
            yield (*batch, 1.0) if batch else (*DUMMIES[dummy](seen), 0.0)

    run = like_torchrun(training(batches, lambda model, batch: batch[2] * cross_entropy(model(batch[0]), batch[1])))
    assert max(run.ranks[0].sizes) > BATCH and not run.warnings
