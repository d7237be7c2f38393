"""A batch costs one request and one push per server, however many tables it uses, and trains as in one process."""

from __future__ import annotations

import logging
from collections import Counter

import numpy as np
import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.comm.channel import Channel
from hpcps.core.config import PartitionConfig, RunConfig
from hpcps.embedding.banks import make_banks, read_ids
from hpcps.embedding.client import RowClient
from hpcps.embedding.lookups import IdColumns
from hpcps.embedding.protocol import RowGradients, RowRequest, unpack_rows
from hpcps.embedding.server import RowServer
from hpcps.protocol.table_spec import TableSpec

SHAPES = [(2, 4), (900, 3), (50, 4), (5000, 4), (300, 3)]
"""Two banks whose tables alternate. Every batch has both ids of the first table."""
BATCH = 96
NUM_STEPS = 12
RNG = torch.Generator().manual_seed(0)
FIRST = [torch.randn(shape, generator=RNG) for shape in SHAPES]
IDS = torch.randint(10**6, (NUM_STEPS * BATCH, len(SHAPES)), generator=RNG)
HISTORY = torch.randint(50, (len(IDS), 6), generator=RNG)
DATA = torch.utils.data.TensorDataset(IDS, HISTORY)


class Model(nn.Module):
    """The third table is looked up twice. With ``computes``, no column of the batch has the ids."""

    def __init__(self, kind, *, computes=False, requests=False):
        super().__init__()
        self.tables = nn.ModuleList(kind.from_pretrained(rows.clone(), freeze=False, sparse=True) for rows in FIRST)
        self.scale = nn.Parameter(torch.tensor(0.3))
        self.computes = computes
        self.requests = requests

    def columns(self, ids):
        ids = 7 * ids + 1 if self.computes else ids
        return {table: ids[:, index] % table.num_embeddings for index, table in enumerate(self.tables)}

    def all_ids(self, batch):
        found = self.columns(batch[0])
        return found | {self.tables[2]: torch.cat([found[self.tables[2]], batch[1].flatten()])}

    def forward(self, ids, history):
        if self.requests:
            ht.request_rows(self.all_ids((ids, history)))
        total = sum(table(own).sum(1) for table, own in self.columns(ids).items())
        return (self.scale * (total + self.tables[2](history).mean((1, 2))) - ids[:, 0].sin()).square().mean()


def train(model, optimizer, batches, *, steps_per_batch=1):
    for batch in batches:
        for _ in range(steps_per_batch):
            optimizer.zero_grad()
            model(*batch).backward()
            optimizer.step()
    return model.state_dict()


def check_training(how, *, num_workers=3, optimizer_on="auto", **options):
    computes = how != "columns"

    def worker(job):
        model = Model(ht.ServerEmbedding, computes=computes, requests=how == "request_rows")
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, job)
        rows = {"rows": model.all_ids, "wrong rows": lambda batch: model.columns(batch[0] + 1)}.get(how)
        for _ in job.epochs(1):
            state = train(model, optimizer, ht.DistributedLoader(DATA, BATCH, job, shuffle=False, rows=rows), **options)
        return state

    config = RunConfig(
        heterogeneous=True, optimizer_on=optimizer_on, partition=PartitionConfig(caps=(0, 0, 20)[:num_workers])
    )
    got = run_ranks(worker, num_workers=num_workers, num_servers=2, config=config).results[0]
    model = Model(nn.Embedding, computes=computes)
    batches = torch.utils.data.DataLoader(DATA, BATCH)
    torch.testing.assert_close(got, train(model, torch.optim.SGD(model.parameters(), lr=0.05), batches, **options))


@pytest.fixture
def headers(monkeypatch):
    """The messages from the first worker to the first server."""
    found = []
    on_bulk = RowServer.on_bulk

    def record(self, bulk):
        if (self._server, bulk.source) == (0, 2):
            found.append(unpack_rows(bulk.head))
        on_bulk(self, bulk)

    monkeypatch.setattr(RowServer, "on_bulk", record)
    return found


@pytest.mark.parametrize(
    ("how", "has_network", "num_unknown"),
    [("rows", True, 0), ("rows", False, 0), ("columns", False, len(SHAPES)), ("request_rows", False, NUM_STEPS - 1)],
)
def test_a_batch_is_one_request_and_one_push(monkeypatch, headers, how, has_network, num_unknown):
    """Columns are unknown in the first batch. Beside ``request_rows``, the history is a column."""
    monkeypatch.setattr(RowClient, "gains_by_prefetch", has_network)
    check_training(how)
    lookups = [each for each in headers if isinstance(each, RowRequest) and sum(each.counts) and not each.exact]
    assert len(lookups) <= NUM_STEPS + num_unknown
    assert sum(each.prefetch for each in lookups) == has_network * (NUM_STEPS - 1)
    assert Counter(map(type, headers))[RowGradients] == NUM_STEPS


@pytest.mark.slow
@pytest.mark.parametrize("how", ["nothing", "wrong rows"])
def test_ids_that_no_hint_has_are_fetched_one_table_at_a_time(caplog, how):
    with caplog.at_level(logging.WARNING, "hpcps.embedding.lookups"):
        check_training(how)
    assert caplog.text.count("separate lookups in embedding tables") == 1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["rows", "columns", "request_rows"])
def test_a_second_step_on_a_batch_sees_the_first(how):
    check_training(how, steps_per_batch=2)


@pytest.mark.parametrize("num_workers", [1, 3])
def test_the_gradients_that_the_next_batch_needs_are_pushed_first(monkeypatch, headers, num_workers):
    monkeypatch.setattr(Channel, "slowest_link_bytes_per_s", 1e4)
    monkeypatch.setattr("hpcps.embedding.rounds._BITMAP_FRAC", 10)
    check_training("rows", num_workers=num_workers)
    last_rounds = [each.clock.step for each in headers if isinstance(each, RowGradients) and each.continues]
    refreshes = {each.clock.step for each in headers if isinstance(each, RowRequest) and each.refresh}
    assert set(last_rounds) - refreshes, "no refresh waits for a step's last round"


def test_the_servers_may_update_the_dense_parameters():
    check_training("rows", optimizer_on="servers")


def test_a_batch_may_be_drawn_between_two_optimizers():
    def worker(job):
        model = Model(ht.ServerEmbedding)
        ht.DistributedOptimizer(torch.optim.SGD(model.tables.parameters(), lr=0.1), model, job)
        batch = next(iter(ht.DistributedLoader(DATA, BATCH, job, rows=model.all_ids)))
        ht.DistributedOptimizer(torch.optim.SGD([model.scale], lr=0.1), model, job)
        torch.testing.assert_close(model(*batch), Model(nn.Embedding)(*batch))

    run_ranks(worker, num_workers=2)


@pytest.mark.parametrize("has_rows", [False, True])
def test_unseen_hashed_ids_give_zeros_in_evaluation_only(has_rows):
    def worker(job):
        table = ht.ServerEmbedding(None, 4)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=0.1), table, job)
        table(torch.tensor([7])).mean().backward()
        optimizer.step()
        rows = (lambda ids: {table: ids}) if has_rows else None
        loader = ht.DistributedLoader(torch.tensor([7, 2**60] * 4), 2, job, shuffle=False, train=False, rows=rows)
        for ids in loader:
            for is_training in (table.training, not table.training):
                with torch.no_grad():
                    assert table.train(is_training)(ids).any(1).tolist() == [True, is_training]
                assert table(ids).all(), "a script may train in eval() mode"
        assert table.train().requires_grad_(False)(ids).all(), "or freeze the table for a while"

    ht.run(worker)


@pytest.mark.parametrize(
    "ids_of",
    [
        lambda batch: batch["ids"],
        lambda batch: batch["ids"][:, 1:4],
        lambda batch: batch["ids"][:, 4] % 1000,
        lambda batch: batch["nested"][0][:, 2].long(),
        lambda batch: batch["nested"][1][:, 1].long(),
    ],
)
def test_the_columns_of_one_batch_predict_the_ids_of_the_next(ids_of):
    columns = IdColumns()
    for index, (ids, history) in enumerate(zip(IDS.split(500), HISTORY.split(500), strict=True)):
        floats = torch.cat([torch.full((len(ids), 1), torch.nan), ids // 3], 1)
        batch = {"text": ["a"], "ids": ids, "nested": (floats, history.view(-1, 2, 3).int())}
        expected = {table: own.tolist() for table, own in columns.begin_batch(batch).items()}
        assert expected == ({5: ids_of(batch).flatten().tolist()} if index else {})
        columns.observe(5, ids_of(batch).numpy(), 1000)


@pytest.mark.parametrize("counts", [[1], [1, 2], [3, -1], [1, 1, 0]])
def test_counts_that_do_not_fit_a_message_are_refused(counts):
    banks = make_banks([TableSpec(name="", num_rows=9, dim=2, seed=0, scale=1.0, rule="sgd")] * 2)
    with pytest.raises(ValueError, match="^got"):
        read_ids(banks, counts, np.zeros(8, np.uint8))


@pytest.mark.parametrize("mode", ["sum", "mean"])
@pytest.mark.parametrize("has_last", [False, True])
def test_bags_with_offsets_and_padding_equal_torchs(mode, has_last):
    options = {"freeze": False, "mode": mode, "include_last_offset": has_last, "padding_idx": 3}
    ids = torch.tensor([3, 3, 1, 3, 9, 9, 4], dtype=torch.int32)
    offsets = torch.tensor([0, 2, 2, 6, 7], dtype=torch.int32)

    def step(table, wrap):
        optimizer = wrap(torch.optim.SGD(table.parameters(), lr=0.1), table)
        pooled = table(input=ids, offsets=offsets)
        torch.stack([pooled.relu_(), table(ids.flip(0), offsets)], 2).sin().mean().backward()
        optimizer.step()
        return pooled, table.state_dict()

    ours = ht.ServerEmbeddingBag.from_pretrained(FIRST[2], **options)
    got = ht.run(lambda job: step(ours, lambda *args: ht.DistributedOptimizer(*args, job)))
    torch.testing.assert_close(got, step(nn.EmbeddingBag.from_pretrained(FIRST[2].clone(), **options), lambda a, _: a))
