"""A small recommender that trains one day at a time, with all ranks in one process."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from ranks import run_ranks, seeded
from torch import nn

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.config import RunConfig

NUM_IDS = 400
ALL_IDS = torch.arange(NUM_IDS)
TABLES: dict[str, dict[str, Any]] = {
    "user": {"num_embeddings": None, "admit_after": 2, "expire_after": 2},
    "item": {"num_embeddings": NUM_IDS, "padding_idx": 3},
    "shop": {"num_embeddings": None},
    "page": {"num_embeddings": NUM_IDS, "expire_after": 1},
    "frozen": {"num_embeddings": NUM_IDS, "_freeze": True},
    "frozen_hashed": {"num_embeddings": None, "_freeze": True},
}


class Model(nn.Module):
    def __init__(self, names: Sequence[str] = ("user", "item"), seed: int = 0, **changes: dict[str, Any]) -> None:
        super().__init__()
        common = {"embedding_dim": 3, "std": 0.1, "seed": -seed}
        tables = {name: ht.ServerEmbedding(**common | TABLES[name] | changes.get(name, {})) for name in names}
        self.tables = nn.ModuleDict(tables)
        with seeded(seed):
            self.hidden = nn.Linear(sum(table.embedding_dim for table in tables.values()), 5)
            self.out = nn.Linear(5, 1)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """The loss."""
        vectors = torch.cat([table(ids) for table in self.tables.values()], dim=1)
        return (self.out(self.hidden(vectors).tanh()).squeeze(1) - ids.sin()).square().mean()

    @torch.no_grad()
    def evaluate(self) -> dict[str, torch.Tensor]:
        """The dense parameters, and each table's vectors of all ids."""
        found = {name: each.eval()(ALL_IDS[: min(NUM_IDS, each.num_embeddings)]) for name, each in self.tables.items()}
        self.train()
        return found | {name: param.clone() for name, param in self.named_parameters() if param.numel()}


def day_ids(day: int) -> torch.Tensor:
    """Eight batches, with half of the ids of the day before."""
    return 60 * day + torch.randint(120, (320,), generator=torch.Generator().manual_seed(day))


def adagrad(model: nn.Module) -> list[torch.optim.Optimizer]:
    return [torch.optim.Adagrad(model.parameters(), lr=0.1, lr_decay=0.1, initial_accumulator_value=0.01)]


def train(
    folder: Path | str,
    ids: torch.Tensor | None,
    make: Callable[[], Any] = Model,
    *,
    start_from: Path | str = "",
    make_optimizers: Callable[[Any], list[torch.optim.Optimizer]] = adagrad,
    ranks: tuple[int, int] = (1, 1),
    config: RunConfig | None = None,
    peeks: bool = False,
) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
    """Return the last worker's evaluation before and after an epoch. ``ranks`` counts servers and workers."""

    def worker(job: Any) -> Any:
        model = make()
        optimizers = [ht.DistributedOptimizer(each, model, job) for each in make_optimizers(model)]
        loader = () if ids is None else ht.DistributedLoader(ids, 40, job, shuffle=False)
        if peeks:
            next(iter(loader))
        job.checkpoint(folder, start_from=start_from)
        before = model.evaluate()
        job.barrier()
        for _ in job.epochs(1):
            for batch in loader:
                for optimizer in optimizers:
                    optimizer.zero_grad()
                model(batch).backward()
                for optimizer in optimizers:
                    optimizer.step()
        return before, model.evaluate()

    return run_ranks(worker, num_servers=ranks[0], num_workers=ranks[1], config=config).results[-1]


def ckpt(*words: object) -> int:
    return main(["ckpt", *map(str, words)])


def assert_equal(got: Any, expected: Any) -> None:
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
