"""Row-wise Adagrad, FTRL, lazy Adam and weight decay train tables and dense parameters as one process does."""

from __future__ import annotations

import copy
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, EmulateConfig, RoutingConfig, RunConfig, TablesConfig
from hpcps.errors import ConfigError

IDS = torch.randint(40, (48, 3), generator=torch.Generator().manual_seed(1))
OPTIMIZERS = {
    "rowwise": partial(ht.RowWiseAdagrad, lr=0.2, lr_decay=0.01, weight_decay=0.02, initial_accumulator_value=0.01),
    "ftrl": partial(ht.FTRL, lr=0.2, l1=0.02, l2=0.01, beta=0.05),
    "decoupled": partial(ht.RowWiseAdagrad, lr=0.2, weight_decay=0.1, decoupled_weight_decay=True),
}


class Net(nn.Module):
    def __init__(self, sparse=True):
        super().__init__()
        self.large = nn.Embedding(40, 5, padding_idx=7, sparse=sparse)
        self.small = nn.Embedding(30, 5, sparse=sparse)
        self.top = nn.Linear(5, 2)
        self.gain = nn.Parameter(torch.zeros(()))
        generator = torch.Generator().manual_seed(0)
        for param in self.parameters():
            nn.init.normal_(param, std=0.5, generator=generator)

    def forward(self, ids):
        return (self.top((self.large(ids) + self.small(ids % 30)).sum(1)) + self.gain - 1).square().mean()


def train(job, make, *, min_rows=40, num_epochs=2, sparse=True):
    """Trains plain torch if there is no job."""
    model = ht.convert_embeddings(Net(sparse), min_rows) if job else Net(sparse)
    optimizer = make(model.parameters())
    optimizer = ht.DistributedOptimizer(optimizer, model, job) if job else optimizer
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, step / 5))
    batches = ht.DistributedLoader(IDS, 12, job, shuffle=False) if job else IDS.split(12)
    if job:
        job.checkpoint(scheduler=scheduler)
    for _ in job.epochs(num_epochs) if job else range(num_epochs):
        for ids in batches:
            optimizer.zero_grad()
            model(ids).backward()
            optimizer.step()
            scheduler.step()
    return model.state_dict()


def run(name, config=None, num_workers=2, num_servers=2, **options):
    worker = partial(train, make=OPTIMIZERS[name], **options)
    return run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=config)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_dense_gradients_sparse_gradients_and_tables_agree(name):
    expected = train(None, OPTIMIZERS[name])
    torch.testing.assert_close(train(None, OPTIMIZERS[name], sparse=False), expected)
    torch.testing.assert_close(ht.run(partial(train, make=OPTIMIZERS[name])), expected)
    assert torch.equal(expected["large.weight"][7], Net().large.weight[7])
    assert (expected["large.weight"] == 0).any() == (name == "ftrl")


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize(("place", "min_rows"), [("auto", 40), ("servers", 40), ("servers", 99), ("workers", 99)])
def test_sync_mode_equals_one_process(name, place, min_rows):
    got = run(name, RunConfig(optimizer_on=place), num_workers=3, min_rows=min_rows).results[0]
    torch.testing.assert_close(got, train(None, OPTIMIZERS[name]))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rowwise", "ftrl"])
@pytest.mark.parametrize("min_rows", [40, 99])
@pytest.mark.parametrize(("mode", "place"), [("async", "auto"), ("hybrid", "auto"), ("hybrid", "servers")])
def test_several_groups_learn(name, min_rows, mode, place):
    config = RunConfig(sync_mode=mode, optimizer_on=place, **({"sync_group_size": 2} if mode == "hybrid" else {}))
    model = Net()
    before = model(IDS)
    model.load_state_dict(run(name, config, num_workers=4, min_rows=min_rows, num_epochs=8).results[0])
    assert model(IDS) < 0.1 * before
    assert (model.large.weight - Net().large.weight).abs().mean() > 0.02


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rowwise", "ftrl"])
@pytest.mark.parametrize("place", ["auto", "servers"])
def test_it_resumes_on_other_servers_with_bounded_memory(name, place, tmp_path: Path):
    config = RunConfig(optimizer_on=place, checkpoint=CheckpointConfig(dir=str(tmp_path), every="3", keep=100))
    expected = run(name, config).results[0]
    for path in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(path)
    config = config.replace(tables=TablesConfig(memory_bytes=16 << 20, dir=str(tmp_path.parent)))
    resumed = run(name, config, num_servers=3)
    assert 0 < sum(event == "step" for event, _ in resumed.worker_events[0]) < 8
    torch.testing.assert_close(resumed.results[0], expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rowwise", "ftrl"])
def test_the_state_migrates_with_the_rows(name):
    config = RunConfig(emulate=EmulateConfig(script=("5:s1=3e4",)), routing=RoutingConfig(interval_steps=7))
    outcome = run(name, config, num_epochs=20)
    assert outcome.of_event("rows")
    torch.testing.assert_close(outcome.results[0], train(None, OPTIMIZERS[name], num_epochs=20))


@pytest.mark.parametrize(
    "make",
    [
        torch.optim.SGD,
        torch.optim.Adagrad,
        partial(torch.optim.Adam, eps=0.01),
        partial(torch.optim.Adam, decoupled_weight_decay=True),
        partial(torch.optim.AdamW, eps=0.01),
    ],
)
def test_lazy_rows_gives_the_rows_in_use_the_update_of_torch(make):
    def steps(model, optimizer):
        for _ in range(5):
            optimizer.zero_grad()
            model(torch.tensor([[0, 1, 2], [2, 3, 3]])).backward()
            optimizer.step()
        return model.state_dict()

    make = partial(make, lr=0.05, weight_decay=0.1)
    model = Net(sparse=False)
    expected = steps(model, make(model.parameters()))
    expected["large.weight"][4:] = Net().large.weight.detach()[4:]
    model = ht.convert_embeddings(Net(sparse=False), 40)
    with ht.init() as job:
        with pytest.raises(ConfigError, match=r"^cannot train table 'large'.*'lazy_rows': True"):
            ht.DistributedOptimizer(make(model.parameters()), model, job)
        optimizer = ht.DistributedOptimizer(make([{"params": model.parameters(), "lazy_rows": True}]), model, job)
        torch.testing.assert_close(steps(model, optimizer), expected)


@pytest.mark.parametrize(
    ("make", "option"),
    [
        (torch.optim.SGD, "momentum"),
        (torch.optim.Adam, "amsgrad"),
        (torch.optim.Adam, "maximize"),
        (ht.FTRL, "weight_decay"),
    ],
)
def test_lazy_rows_admits_no_other_option(make, option):
    table = ht.ServerEmbedding(9, 2)
    with ht.init() as job, pytest.raises(ConfigError, match=f"with {option}=1.*remove it"):
        ht.DistributedOptimizer(make([{"params": table.parameters(), "lazy_rows": True, option: 1}]), table, job)


def test_each_table_may_have_its_own_optimizer():
    def worker(job):
        model = ht.convert_embeddings(Net(), 1) if job else Net()
        optimizers = [
            OPTIMIZERS["ftrl"](model.large.parameters()),
            OPTIMIZERS["rowwise"](model.small.parameters()),
            torch.optim.Adam([model.gain, *model.top.parameters()]),
        ]
        optimizers = [ht.DistributedOptimizer(each, model, job) if job else each for each in optimizers]
        for ids in IDS.split(12):
            model(ids[job.worker_index :: 2] if job else ids).backward()
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        return model.state_dict()

    torch.testing.assert_close(run_ranks(worker, num_workers=2).results[0], worker(None))


def test_ftrl_without_penalties_is_adagrad_under_a_scheduler():
    expected = train(None, partial(torch.optim.Adagrad, lr=0.1, eps=0.3), sparse=False)
    torch.testing.assert_close(train(None, partial(ht.FTRL, lr=0.1, beta=0.3)), expected)


@pytest.mark.parametrize("make", [ht.RowWiseAdagrad, partial(ht.FTRL, beta=0)])
def test_half_precision_has_float32_state(make):
    weight = nn.Parameter(torch.ones(2, 2).half())
    weight.grad = torch.tensor([[1e-5, 1e-5], [0, 0]]).half()
    optimizer = make([weight], lr=0.25)
    assert optimizer.step(lambda: 3) == 3
    assert weight.tolist() == [[0.75, 0.75], [1, 1]]
    saved = copy.deepcopy(optimizer.state_dict())
    optimizer.load_state_dict(saved)
    torch.testing.assert_close(optimizer.state[weight], saved["state"][0], rtol=0, atol=0)


def test_a_negative_option_is_refused():
    with pytest.raises(ConfigError, match=r"^cannot use FTRL with l1=-1; need"):
        ht.FTRL([{"params": Net().parameters(), "l1": -1}])
