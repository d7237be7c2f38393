"""Server-side embedding tables under common script patterns: several optimizers, copies, prefetching."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from embedding_scripts import BATCH, CLOSE, DIM, IDS, NUM_ROWS, TARGETS, WEIGHTS, Make, Net, optimizer_of
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CompressionConfig, RunConfig
from hpcps.embedding.modules import ServerTable
from hpcps.errors import ConfigError
from hpcps.runtime.job import Job


@pytest.mark.parametrize("order", [1, -1])
def test_a_table_may_have_an_optimizer_of_its_own(order: int) -> None:
    """As people train tables by SparseAdam, and all else by Adam."""

    def steps(model: Net, optimizers: list[Any], batches: list[torch.Tensor]) -> None:
        for batch in batches:
            for optimizer in optimizers:
                optimizer.zero_grad()
            (model(IDS[batch], WEIGHTS[batch]) - TARGETS[batch]).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()

    def made(model: Net) -> list[torch.optim.Optimizer]:
        return [
            torch.optim.SparseAdam([model.table.weight], lr=0.05),
            torch.optim.Adam(model.dense.parameters(), lr=0.01),
        ]

    def worker(job: Job) -> list[torch.Tensor]:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5))
        optimizers = [ht.DistributedOptimizer(each, model, job) for each in made(model)[::order]]
        first = model.table.rows(torch.arange(NUM_ROWS))
        own = [torch.arange(begin + job.worker_index, begin + 12, job.num_workers) for begin in range(0, 48, 12)]
        steps(model, optimizers, own)
        return [first, model.table.rows(torch.arange(NUM_ROWS)), *(p.detach() for p in model.dense.parameters())]

    first, *got = run_ranks(worker, num_workers=2, num_servers=2).results[0]
    model = Net(nn.Embedding.from_pretrained(first, freeze=False, sparse=True))
    steps(model, made(model), list(torch.arange(48).split(12)))
    torch.testing.assert_close(got, [param.detach() for param in model.parameters()], **CLOSE)


def test_copies_of_a_model_keep_their_rows_and_files_have_them(tmp_path: Path) -> None:
    """As people keep an average of the weights, or save the whole model."""

    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM))
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        twin, before = copy.deepcopy(model), model.table.rows(IDS[0])
        model(IDS[:4], WEIGHTS[:4]).sum().backward()
        optimizer.step()
        assert torch.equal(twin.table.rows(IDS[0]), before)
        torch.save(model, tmp_path / "model")
        again = torch.load(tmp_path / "model", weights_only=False)
        assert torch.equal(again.dense[0].weight, model.dense[0].weight)
        assert torch.equal(again.state_dict()["table.weight"], model.table.rows(torch.arange(NUM_ROWS)))
        with pytest.raises(ConfigError, match="belongs to no job"):
            again(IDS[:4], WEIGHTS[:4]).sum().backward()

    ht.run(worker)


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["scales", "accumulates", "sets to zero"])
def test_common_script_patterns(habit: str) -> None:
    """A loss that overflows at first; two backward calls a step; gradients that are set to zero, not to None."""

    def worker(job: Job, table: nn.Module) -> list[torch.Tensor]:
        model = Net(table)
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        for begin in range(0, 48, 12):
            batch = torch.arange(begin + job.worker_index, begin + 12, job.num_workers)
            optimizer.zero_grad(set_to_none=habit != "sets to zero")
            for part in batch.chunk(2 if habit == "accumulates" else 1):
                with job.autocast():
                    loss = (model(IDS[part], WEIGHTS[part]).float() - TARGETS[part]).square().mean()
                job.backward(loss)
            optimizer.step()
        rows = table.rows(torch.arange(NUM_ROWS)) if isinstance(table, ServerTable) else table.weight.detach()
        return [rows, *(param.detach() for param in model.dense.parameters())]

    first = torch.randn(NUM_ROWS, DIM)
    config = RunConfig(precision=("fp16" if habit == "scales" else "fp32",))

    def run(make: Make) -> list[torch.Tensor]:
        outcome = run_ranks(lambda job: worker(job, make(first.clone(), freeze=False)), num_workers=2, config=config)
        return outcome.results[0]

    torch.testing.assert_close(run(ht.ServerEmbedding.from_pretrained), run(nn.Embedding.from_pretrained), **CLOSE)


def test_a_padding_row_begins_with_zeros() -> None:
    with ht.init() as job:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM, 3, sparse=True))
        ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        assert not model.table.rows(torch.tensor([3])).any()
    assert not model.table.rows(torch.tensor([3])).any()


def test_prefetched_ids_may_be_a_superset_and_of_any_type() -> None:
    """One table for two fields; ids that the script corrects; a table that some batches do without."""

    def worker(job: Job) -> None:
        table, other = ht.ServerEmbedding(NUM_ROWS, DIM), ht.ServerEmbedding(9, 2)
        model = nn.ModuleList([table, other])
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job, loss="mean")
        loader = ht.DistributedLoader(
            torch.utils.data.TensorDataset(torch.arange(len(IDS))),
            BATCH,
            job,
            rows=lambda batch: {table: IDS[batch[0]].int() - 1, other: IDS[batch[0]] % 9},
        )
        for _ in job.epochs(2):
            for number, (batch,) in enumerate(loader):
                optimizer.zero_grad()
                ids = (IDS[batch] - 1).clamp(min=0)
                loss = table(ids[:, :3]).sum() + table(ids[:, 3:]).square().sum()
                (loss + other(IDS[batch] % 9).sum() if number % 2 else loss).backward()
                optimizer.step()
        assert len(job.loop.stepper.hooks[0]._rows._pending) <= 2

    run_ranks(worker, num_workers=2, num_servers=2)


def test_one_of_several_optimizers_clears_its_own_row_gradients() -> None:
    """As where the critic of a GAN must not learn from the generator's loss."""

    def steps(tables: list[nn.Module], optimizers: list[Any], batches: list[torch.Tensor]) -> None:
        for batch in batches:
            for optimizer in optimizers:
                optimizer.zero_grad()
            (tables[0](IDS[batch]) * tables[1](IDS[batch])).square().mean().backward()
            optimizers[1].zero_grad()
            tables[1](IDS[batch]).square().mean().backward()
            for optimizer in optimizers:
                optimizer.step()

    first = torch.randn(2, NUM_ROWS, DIM)

    def worker(job: Job) -> list[torch.Tensor]:
        tables = [ht.ServerEmbedding.from_pretrained(rows, freeze=False) for rows in first]
        optimizers = [ht.DistributedOptimizer(optimizer_of("SGD", table), table, job) for table in tables]
        steps([*tables], optimizers, [torch.arange(12), torch.arange(12, 24)])
        return [table.rows(torch.arange(NUM_ROWS)) for table in tables]

    got = run_ranks(worker, num_workers=1).results[0]
    tables = [nn.Embedding.from_pretrained(rows.clone(), freeze=False, sparse=True) for rows in first]
    steps([*tables], [optimizer_of("SGD", table) for table in tables], [torch.arange(12), torch.arange(12, 24)])
    torch.testing.assert_close(got, [table.weight.detach() for table in tables], **CLOSE)


@pytest.mark.parametrize("clips", ["itself", "by a setting"])
def test_a_gradient_with_rows_is_not_clipped(clips: str) -> None:
    """As in torch, which cannot tell the norm of a sparse one."""

    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM))
        options = {} if clips == "itself" else {"max_grad_norm": 1.0}
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job, **options)
        model(IDS[:4], WEIGHTS[:4]).sum().backward()
        with pytest.raises(ConfigError, match="^cannot clip the gradient: rows of table 'table' are part of it"):
            optimizer.clip_grad_norm_(1.0) if clips == "itself" else optimizer.step()

    ht.run(worker)


@pytest.mark.parametrize("has_optimizer", [True, False])
def test_a_table_that_was_frozen_at_first(has_optimizer: bool) -> None:
    """Where no optimizer has its weight it stays as it is, as in torch."""

    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM))
        model.table.weight.requires_grad = False
        params = [*model.dense.parameters(), *([model.table.weight] if has_optimizer else [])]
        optimizer = ht.DistributedOptimizer(torch.optim.Adagrad(params), model, job)
        before = model.table.rows(IDS[0])
        model.table.weight.requires_grad = True
        if has_optimizer:
            with pytest.raises(ConfigError, match="^cannot train table 'table': it was frozen when"):
                model(IDS[:4], WEIGHTS[:4])
            return
        model(IDS[:4], WEIGHTS[:4]).sum().backward()
        optimizer.step()
        assert torch.equal(model.table.rows(IDS[0]), before)

    ht.run(worker)


@pytest.mark.slow
@pytest.mark.parametrize("habit", ["skips a batch", "leaves an epoch", "looks up others"])
def test_a_batch_may_have_no_use_for_the_rows_that_were_announced(habit: str) -> None:
    def worker(job: Job) -> int:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM))
        optimizer = ht.DistributedOptimizer(optimizer_of("SGD", model), model, job)
        data = torch.utils.data.TensorDataset(torch.arange(len(IDS)))
        shift = 1 if habit == "looks up others" else 0
        loader = ht.DistributedLoader(data, 6, job, rows=lambda batch: {model.table: IDS[batch[0] - shift]})
        for _ in job.epochs(3):
            for number, (batch,) in enumerate(loader):
                if habit == "skips a batch" and number == 1:
                    continue
                if habit == "leaves an epoch" and number == 3:
                    break
                model(IDS[batch], WEIGHTS[batch]).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
        return job.num_steps

    assert run_ranks(worker, num_workers=1, num_servers=2).results[0] > 0


def test_a_rule_may_name_a_table_of_another_optimizer() -> None:
    def worker(job: Job) -> None:
        model = Net(ht.ServerEmbedding(NUM_ROWS, DIM))
        ht.DistributedOptimizer(torch.optim.Adam(model.dense.parameters()), model, job)
        ht.DistributedOptimizer(torch.optim.SparseAdam([model.table.weight]), model, job)

    run_ranks(worker, num_workers=1, config=RunConfig(compression=CompressionConfig(rules=("table.*=fp16",))))
