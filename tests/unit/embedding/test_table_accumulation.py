"""Steps accumulated without no_sync equal plain PyTorch's, also with skipped batches and loops that end early."""

from __future__ import annotations

import itertools

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht

NUM_ROWS, DIM, BATCH = 40, 5, 6
IDS = torch.randint(NUM_ROWS, (8 * BATCH, 3), generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(IDS, torch.sin(IDS.sum(1).float()))

CLEAR = {
    "z": lambda model, optimizer: optimizer.zero_grad(),
    "m": lambda model, optimizer: model.zero_grad(),
    "i": lambda model, optimizer: model.zero_grad(set_to_none=False),
    "p": lambda model, optimizer: [setattr(param, "grad", None) for param in model.parameters()],
}
SCRIPTS = {
    # A letter for each batch: b backward, s backward and step, - continue, o only a step;
    # z, m, i and p clear the gradient as CLEAR says, then backward; Z is z and a step.
    "none": "bbbsbbbs",
    "first": "-bbsbbbs",
    "middle": "b-bsbbbs",
    "two": "b--sbb-s",
    "last": "bbb-bbbs",
    **{f"cleared by {letter}": f"b{letter}bsb-{letter}s" for letter in CLEAR},
    "then only a step": "bb-obbbs",
    # A space begins the next epoch; the script leaves one of fewer than eight batches early.
    "across epochs": "bbbsbbb- bsbbbbbs",
    "left": "bbbsb bsbbbbbs",
    "left at the top": "bbbsbb- bsbbbbbs",
    "left twice": "bsb- b bsbbbbbs",
    **{f"left, then cleared by {letter}": f"bsb {letter}sb- {letter}s" for letter in CLEAR},
}


def make_model(table, *, is_dense):
    with seeded(0):
        return nn.Sequential(table, nn.Linear(DIM, 2)) if is_dense else nn.Sequential(table)


def train(model, optimizer, loader, script):
    for epoch in script.split():
        train_epoch(model, optimizer, itertools.islice(loader, len(epoch)) if len(epoch) < 8 else loader, epoch)


def train_epoch(model, optimizer, batches, script):
    for letter, (ids, targets) in zip(script, batches, strict=True):
        if letter == "-":
            continue
        if letter.lower() in CLEAR:
            CLEAR[letter.lower()](model, optimizer)
        if letter != "o":
            (model(ids).flatten(1).sum(1) - targets).square().mean().backward()
        if letter in "soZ":
            optimizer.step()
            optimizer.zero_grad()


class Both:
    """An optimizer for the table and one for the rest."""

    def __init__(self, model, make):
        self.optimizers = [make(part) for part in model]

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()

    def zero_grad(self):
        for optimizer in self.optimizers:
            optimizer.zero_grad()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02)


def check(scripts, batches, script, *, is_dense, optimize=lambda model, make: make(model)):
    """Workers that run ``scripts`` end like one process that runs ``script`` on ``batches``."""

    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), is_dense=is_dense)
        optimizer = optimize(model, lambda part: ht.DistributedOptimizer(sgd(part), part, job))
        first = model[0].rows(torch.arange(NUM_ROWS))
        train(model, optimizer, ht.DistributedLoader(DATA, BATCH, job, shuffle=False), scripts[job.worker_index])
        job.finish()
        return first, [model[0].rows(torch.arange(NUM_ROWS)), *model[1:].parameters()]

    first, found = run_ranks(worker, num_workers=len(scripts), timeout_s=20).results[0]
    model = make_model(nn.Embedding.from_pretrained(first, freeze=False, sparse=True), is_dense=is_dense)
    train(model, optimize(model, sgd), batches, script)
    torch.testing.assert_close(found, list(model.parameters()), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("skipped", SCRIPTS)
def test_all_workers_may_skip_a_batch(skipped, num_workers, is_dense):
    script = SCRIPTS[skipped]
    check([script] * num_workers, DataLoader(DATA, BATCH), script, is_dense=is_dense)


@pytest.mark.parametrize("skipped", SCRIPTS)
def test_the_table_may_have_its_own_optimizer(skipped):
    script = SCRIPTS[skipped]
    check([script] * 2, DataLoader(DATA, BATCH), script, is_dense=True, optimize=Both)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("script", ["bbbsbbbs", "bb-sbbbs"])
def test_a_worker_that_skips_the_last_batch_alone_keeps_its_earlier_rows(script, is_dense):
    batches = list(DataLoader(DATA, BATCH))
    batches[3] = [each[: BATCH // 2] for each in batches[3]]  # the first worker's part
    check([script, f"{script[:3]}-{script[4:]}"], batches, script, is_dense=is_dense)


@pytest.mark.parametrize("is_dense", [True, False])
def test_a_worker_that_skips_alone_drops_the_rows_that_the_others_clear(is_dense):
    batches = list(DataLoader(DATA, BATCH))
    batches[3] = [each[: BATCH // 2] for each in batches[3]]
    check(["sb-Zssss", "sb--ssss"], batches, "sb-Zssss", is_dense=is_dense)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("clear", ["z", "m"])
def test_a_gradient_that_is_cleared_after_a_skipped_batch_delays_no_checkpoint(tmp_path, clear, is_dense):
    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM), is_dense=is_dense)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        loader = ht.DistributedLoader(DATA, BATCH, job)
        job.checkpoint(str(tmp_path), every=8)
        for _ in job.epochs(2):
            train(model, optimizer, loader, "sbbbbbb-")
            CLEAR[clear](model, optimizer)

    run_ranks(worker, num_workers=2, timeout_s=20)
    assert (tmp_path / "step-00000008").is_dir()
