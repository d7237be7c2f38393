"""Row gradients get the weight that the loss needs, as dense gradients do."""

from __future__ import annotations

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.nn.functional import cross_entropy

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, RunConfig

NUM_ROWS, CLASSES, BATCH = 20, 3, 12
_DRAW = torch.Generator().manual_seed(1)
IDS = torch.randint(NUM_ROWS, (4 * BATCH, 5), generator=_DRAW)
TARGETS = torch.randint(CLASSES, IDS.shape, generator=_DRAW)
TARGETS[torch.arange(5) >= torch.randint(1, 6, (len(IDS), 1), generator=_DRAW)] = -100
UNEVEN = RunConfig(heterogeneous=True, capacity=CapacityConfig(prior=(3.0, 2.0, 1.0), warmup_steps=1000))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"weight": torch.tensor([1.0, 10.0, 0.5])}, {"reduction": "sum"}], ids=str)
def test_uneven_batches_train_the_rows_of_one_process(options) -> None:
    def train(table, optimizer, batches):
        for ids, targets in batches:
            optimizer.zero_grad()
            cross_entropy(table(ids).flatten(0, 1), targets.flatten(), **options).backward()
            optimizer.step()

    def worker(job):
        table = ht.ServerEmbedding(NUM_ROWS, CLASSES, seed=5)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=0.3), table, job)
        first, dataset = table.rows(torch.arange(NUM_ROWS)), torch.utils.data.TensorDataset(IDS, TARGETS)
        train(table, optimizer, ht.DistributedLoader(dataset, BATCH, job, shuffle=False))
        job.finish()
        return first, table.rows(torch.arange(NUM_ROWS))

    first, last = run_ranks(worker, num_workers=3, config=UNEVEN).results[0]
    plain = nn.Embedding.from_pretrained(first.clone(), freeze=False)
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.3), zip(IDS.split(BATCH), TARGETS.split(BATCH), strict=True))
    assert not torch.allclose(last, first)
    torch.testing.assert_close(last, plain.weight.detach())
