"""Subclasses of DataLoader, own batch samplers and graphs train on torchrun's global batches."""

import concurrent.futures.thread
import copy
import itertools
import tracemalloc

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import BATCH, flat, make_dataset, make_model, with_hpcps, with_torch
from ranks import seeded
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler

from hpcps.ddp.data.datasets import digest_dataset
from hpcps.ddp.data.replay import RankBatches
from hpcps.ddp.data.shadows import Shadows
from hpcps.torch.intercept import patches


@pytest.fixture(autouse=True)
def patched(monkeypatch):
    """The patch of --ddp, for loaders whose dataset has gone through `of_rank`."""
    monkeypatch.setattr(DataLoader, "_index_sampler", DataLoader._index_sampler)
    patches.watch_batch_samplers(lambda loader: getattr(loader.dataset, "replace", lambda _: _.batch_sampler)(loader))


def of_rank(rank, dataset):
    if rank.session is not None:
        dataset.replace = Shadows(rank.session.loaders, num_workers=rank.size).of
    return dataset


def workers(count):
    """A process that a pool's thread has forked would fail at its exit, when it joins that thread."""
    return {"num_workers": count, "worker_init_fn": lambda _: concurrent.futures.thread._threads_queues.clear()}


def fit(rank, model, batches):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for x, y in batches:
        optimizer.zero_grad()
        rank.backward(F.cross_entropy(model(x), y))
        optimizer.step()
    return flat(model)


def epochs(loader, sampler, count=3):
    for epoch in range(count):
        sampler.set_epoch(epoch)
        yield from loader


def like_torchrun(script):
    run = with_hpcps(script)
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-10, rtol=0)
    assert not run.warnings
    assert run.ranks[0].sizes[-2] == 12
    return run


class OwnIter(DataLoader):
    def __iter__(self):
        return self._get_iterator()


class Forever:
    def __init__(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        while True:
            yield from self.epoch


class Endless(DataLoader):
    """Keeps one iterator for all epochs, so that its workers live on."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.batches = super().__iter__()

    def __iter__(self):
        return itertools.islice(self.batches, len(self.batch_sampler.epoch))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "num_workers"), [(OwnIter, 0), (Endless, 0), (Endless, 1)])
def test_a_subclass_with_its_own_iterator(kind, num_workers):
    def script(rank):
        model = rank.wrap(make_model())  # first, because an iterator draws from the generator that all threads share
        data = of_rank(rank, make_dataset())
        sampler = DistributedSampler(data, rank.size, rank.index)
        loader = kind(data, BATCH, sampler=sampler, **workers(num_workers))
        return fit(rank, model, epochs(loader, sampler))

    like_torchrun(script)


class Shuffled:
    """A batch sampler that moves to the next epoch by itself, as soon as it is iterated."""

    def __init__(self, size, rank):
        self.size = size
        self.global_rank = rank.index
        self.world_size = rank.size
        self.epoch = 0

    def __len__(self):
        return self.size // (BATCH * self.world_size)

    def __iter__(self):
        self.epoch += 1
        order = torch.randperm(self.size, generator=torch.Generator().manual_seed(self.epoch))
        return iter([each.tolist() for each in order.split(BATCH)][self.global_rank :: self.world_size][: len(self)])


class Tasks:
    """Alternates between the batches of several samplers, each of which knows the rank."""

    def __init__(self, data, rank):
        samplers = [DistributedSampler(data, rank.size, rank.index, seed=seed) for seed in range(2)]
        self.tasks = [BatchSampler(each, BATCH, drop_last=True) for each in samplers]

    def __iter__(self):
        for batches in zip(*self.tasks, strict=True):
            yield from batches


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.parametrize("make", [lambda data, rank: Shuffled(len(data), rank), Tasks], ids=["own epochs", "tasks"])
def test_an_own_batch_sampler(make, num_workers):
    def script(rank):
        data = of_rank(rank, make_dataset())
        loader = DataLoader(data, batch_sampler=make(data, rank), **workers(num_workers))
        return fit(rank, rank.wrap(make_model()), itertools.chain(loader, loader))

    like_torchrun(script)


def test_a_sampler_that_has_chosen_its_samples_beforehand_stays_even():
    class Chosen(Shuffled):
        def __init__(self, *args):
            super().__init__(*args)
            self.batches = list(super().__iter__())

        def __iter__(self):
            return iter(self.batches)

    def script(rank):
        loader = DataLoader(of_rank(rank, make_dataset()), batch_sampler=Chosen(200, rank))
        return fit(rank, rank.wrap(make_model()), loader)

    run = with_hpcps(script)
    assert "attributes rank and num_replicas" in run.warnings
    assert not run.is_uneven


@pytest.mark.parametrize("num_workers", [0, 1])
@pytest.mark.parametrize("kind", ["plain", "stateful", "own batches"])
def test_torchdata_saves_torchruns_state_and_resumes_from_it(kind, num_workers):
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def make(rank):
        data = of_rank(rank, make_dataset(400))
        if kind == "own batches":
            batches = BatchSampler(DistributedSampler(data, rank.size, rank.index), BATCH, drop_last=False)
            return stateful.StatefulDataLoader(data, batch_sampler=batches, **workers(num_workers))
        sampler = stateful.sampler.StatefulDistributedSampler if kind == "stateful" else DistributedSampler
        sampler = sampler(data, rank.size, rank.index)
        return stateful.StatefulDataLoader(data, BATCH, sampler=sampler, **workers(num_workers))

    def script(rank):
        model = rank.wrap(make_model())
        first = make(rank)
        fit(rank, model, itertools.islice(first, 11))
        state = copy.deepcopy(first.state_dict())
        second = make(rank)
        second.load_state_dict(state)
        position = state["_snapshot"]["_main_snapshot"] if num_workers else state
        states[rank.session is None, rank.index] = {key: each for key, each in position.items() if "sampler" in key}
        return fit(rank, model, second)

    states = {}
    run = like_torchrun(script)
    assert len(run.ranks[0].sizes) == 25
    assert all(states[True, index] == states[False, index] for index in range(2))


def test_the_order_of_keys_does_not_change_a_digest():
    def samples(keys, offset=0):
        return [{"inner": {key: torch.tensor([ord(key), at + offset]) for key in keys}} for at in range(4)]

    first, reordered, other = (
        digest_dataset(each, range(4)) for each in (samples("xy"), samples("yx"), samples("xy", 1))
    )
    assert first == reordered
    assert first not in (0, other)


class Graphs(list):
    pass


@pytest.fixture
def geometric():
    return pytest.importorskip("torch_geometric")


def make_graphs(geometric, level):
    graphs = Graphs()
    with seeded(0):
        for size in torch.randint(3, 12, (160,)).tolist():
            y = torch.randint(3, (size if level == "node" else 1,))
            edges = torch.randint(size, (2, 2 * size))
            graphs.append(geometric.data.Data(x=torch.randn(size, 5).double(), edge_index=edges, y=y))
    return graphs


class GraphNet(nn.Module):
    def __init__(self, layer, readout):
        super().__init__()
        with seeded(0):
            self.convs = nn.ModuleList(layer(width, 7) for width in (5, 7))
            self.head = nn.Linear(7, 3)
        self.readout = readout
        self.double()

    def forward(self, data):
        x = data.x
        for conv in self.convs:
            x = conv(x, data.edge_index).tanh()
        return self.readout(self.head(x), data.batch)


def train_graphs(geometric, graphs, start):
    def script(rank):
        data = of_rank(rank, copy.copy(graphs))
        sampler = DistributedSampler(data, rank.size, rank.index, shuffle=False)
        loader = geometric.loader.DataLoader(data, BATCH, sampler=sampler)
        return fit(rank, rank.wrap(copy.deepcopy(start)), ((each, each.y) for each in loader))

    return with_hpcps(script)


@pytest.mark.parametrize("level", ["graph", "node"])
@pytest.mark.parametrize("layer", ["GCNConv", "GATConv"])
def test_graphs_give_the_gradient_of_the_pooled_batch(geometric, level, layer):
    graphs = make_graphs(geometric, level)
    model = GraphNet(
        getattr(geometric.nn, layer), geometric.nn.global_mean_pool if level == "graph" else lambda x, _: x
    )
    run = train_graphs(geometric, graphs, model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in geometric.loader.DataLoader(graphs, 2 * BATCH):
        optimizer.zero_grad()
        F.cross_entropy(model(batch), batch.y).backward()
        optimizer.step()
    assert run.ranks[0].sizes[-1] == 12
    torch.testing.assert_close(run.results[0], flat(model), atol=1e-10, rtol=0)


def test_a_statistic_over_the_nodes_of_all_graphs_keeps_them_even(geometric):
    model = GraphNet(geometric.nn.GCNConv, lambda x, _: x - x.mean(0))
    run = train_graphs(geometric, make_graphs(geometric, "node"), model)
    assert "statistic of the local batch" in run.warnings
    assert not run.is_uneven


class Permuting:
    """Holds a permutation of the whole dataset while it runs."""

    def __init__(self, size, num_replicas, rank):
        self.size = size
        self.num_replicas = num_replicas
        self.rank = rank

    def __len__(self):
        return self.size // self.num_replicas

    def __iter__(self):
        order = torch.randperm(self.size, generator=torch.Generator().manual_seed(0)).tolist()
        for at in range(len(self)):
            yield order[at * self.num_replicas + self.rank]


def sharded(kind, data, world_size, rank):
    if kind == "own":
        return BatchSampler(Permuting(len(data), world_size, rank), BATCH, drop_last=False)
    batches = BatchSampler(RandomSampler(data, generator=torch.Generator().manual_seed(0)), BATCH, drop_last=False)
    return pytest.importorskip("accelerate.data_loader").BatchSamplerShard(batches, world_size, rank)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "accelerate"])
def test_the_memory_of_a_replay_does_not_grow_with_the_workers(kind):
    def peak_bytes(world_size):
        data = range(20_000)
        epoch = iter(RankBatches(sharded(kind, data, world_size, 1), data))
        tracemalloc.start()
        try:
            assert len(next(epoch).parts) == world_size
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(16) < 1.5 * peak_bytes(2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "accelerate"])
@pytest.mark.parametrize("size", [5, 100, 107])
def test_a_replay_yields_the_batches_of_every_rank(kind, size):
    data = range(size)
    expected = [list(parts) for parts in zip(*(sharded(kind, data, 3, rank) for rank in range(3)), strict=True)]
    assert [batch.parts for batch in RankBatches(sharded(kind, data, 3, 1), data)] == expected
