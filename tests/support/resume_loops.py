"""Training loops that a seed builds from the habits of everyday scripts, and the check that each resumes exactly.

As a program, under ``hpcps launch`` or alone, it checks the seeds from its first argument up to its second.
"""

from __future__ import annotations

import copy
import itertools
import os
import random
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import nn
from torch.utils import data

import hpcps
import hpcps.torch as ht
from hpcps.core.config import LAUNCH_VARIABLE
from hpcps.runtime.job import Job

NUM_SAMPLES, BATCH, NUM_BATCHES, NUM_EPOCHS = 46, 8, 6, 3

HABITS = (
    *("decays the rate", "decays a coefficient", "clamps weights", "shrinks weights", "resets the optimizer"),
    *("sums an epoch's loss", "anneals a buffer", "freezes a layer", "peeks", "two passes", "two phases"),
    *("rate by batch number", "accumulates", "breaks", "validates", "averages weights", "extra state", "batch norm"),
    *("growing cache", "growing buffer", "compiles later", "own generators", "statistics first"),
)
GLOBAL_RNG_HABITS = ("dropout", "draws at the top", "draws in setup", "augments")
LOADERS = ("shuffled", "kept generator", "unregistered generator", "weighted")
GLOBAL_RNG_LOADERS = ("drawn subset", "own DataLoader", "stream")
SCHEDULES = ("none", "per step", "top of epoch", "end of epoch")
OPTIMIZERS = {
    "sgd": lambda params: torch.optim.SGD(params, lr=0.05, momentum=0.9),
    "adam": lambda params: torch.optim.AdamW(params, lr=0.02),
    "rmsprop": lambda params: torch.optim.RMSprop(params, lr=0.01),
}


@dataclass(frozen=True)
class Case:
    """A training loop. ``intervals`` has the batches that each interrupted attempt trains before its checkpoint."""

    habits: frozenset[str] = frozenset()
    loader: str = "shuffled"
    schedule: str = "none"
    optimizer: str = "sgd"
    intervals: tuple[int, ...] = (9,)


def draw_case(rng: random.Random, *, owns_global_rng: bool) -> Case:
    """Workers that are threads share the global generators, so their loops cannot use those."""
    habits = HABITS + GLOBAL_RNG_HABITS * owns_global_rng
    return Case(
        habits=frozenset(rng.sample(habits, rng.randint(2, 9))),
        loader=rng.choice(LOADERS + GLOBAL_RNG_LOADERS * owns_global_rng),
        schedule=rng.choice(SCHEDULES),
        optimizer=rng.choice(sorted(OPTIMIZERS)),
        intervals=(rng.randint(1, NUM_EPOCHS * NUM_BATCHES - 1), *rng.sample(range(1, 7), rng.randint(0, 1))),
    )


class Net(nn.Module):
    def __init__(self, habits: frozenset[str]) -> None:
        super().__init__()
        self.habits, self.count = habits, 0
        self.first, self.last = nn.Linear(4, 6), nn.Linear(6, 1)
        self.norm = nn.BatchNorm1d(6) if "batch norm" in habits else nn.Identity()
        self.drop = nn.Dropout(0.3) if "dropout" in habits else nn.Identity()
        self.register_buffer("temperature", torch.ones(()))
        self.register_buffer("history", torch.zeros(0))
        self.register_buffer("cache", torch.ones(1), persistent=False)
        generator = torch.Generator().manual_seed(1)
        for param in self.parameters():
            nn.init.normal_(param, std=0.5, generator=generator)

    def get_extra_state(self) -> dict[str, int]:
        return {"count": self.count}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.count = state["count"]

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.drop(self.norm(self.first(x)).tanh()) * self.temperature
        return self.last(hidden) * (1 + self.count / 50 + len(self.history) / 50)


class Points(data.Dataset[tuple[torch.Tensor, torch.Tensor]]):
    def __init__(self, noise: Callable[[], Any] = float) -> None:
        self.x, self.noise = torch.randn(NUM_SAMPLES, 4, generator=torch.Generator().manual_seed(2)), noise

    def __len__(self) -> int:
        return NUM_SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return self.x[index] + 0.1 * self.noise(), self.x[index, :1].sin()


class Shuffled(data.IterableDataset[tuple[torch.Tensor, torch.Tensor]]):
    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        return map(Points().__getitem__, torch.randperm(NUM_SAMPLES).tolist())


class Script:
    """One attempt at a case."""

    def __init__(self, job: Job, case: Case, *, is_later: bool) -> None:
        self.job, self.case, self.has = job, case, case.habits.__contains__
        if set(GLOBAL_RNG_HABITS) & case.habits or case.loader in GLOBAL_RNG_LOADERS:
            for seed in (torch.manual_seed, np.random.seed, random.seed):
                seed(0)
        self.model = Net(case.habits)
        self.average = torch.optim.swa_utils.AveragedModel(self.model)
        wrapped = torch.compile(self.model, backend="eager") if is_later and self.has("compiles later") else self.model
        self.optimizer = ht.DistributedOptimizer(
            OPTIMIZERS[case.optimizer](wrapped.parameters()), wrapped, job, loss="mean"
        )
        self.no_moments = copy.deepcopy(self.optimizer.state_dict()) if self.has("resets the optimizer") else None
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.95)
        self.state: dict[str, Any] = {"coefficient": 1.0, "total": 0.0, "totals": [], "sum": torch.zeros(())}
        self.seen: Counter[int] = Counter()
        self.noise, self.order = torch.Generator().manual_seed(job.worker_index), torch.Generator().manual_seed(7)
        self.np_noise, self.py_noise = np.random.default_rng(3), random.Random(4)
        self.points = Points(self._augmentation)
        self.loader = self._make_loader()
        self.validation = ht.DistributedLoader(Points(), BATCH, job, train=False)
        self.offset = 0.0
        self.losses: list[float] = []

    def run(self, folder: str, every: int) -> dict[str, Any]:
        job, has = self.job, self.has
        kept = {name: getattr(self, name) for name in ("schedule", "state", "seen", "average")}
        kept |= {name: getattr(self, name) for name in ("noise", "np_noise", "py_noise")}
        kept |= {"order": self.order} if self.case.loader == "kept generator" else {}
        resumed = job.checkpoint(folder, every=every, keep=100, **kept)
        totals = self.state["totals"]
        if has("draws in setup"):
            self.offset += 0.1 * torch.rand(()).item() + 0.1 * torch.rand((), generator=self.noise).item()
        if has("statistics first"):
            self.offset += job.sum(sum(float(y.sum()) for _, y in self._batches(self.loader))) / 1000
        for count in (1, NUM_EPOCHS - 1) if has("two phases") else (NUM_EPOCHS,):
            for epoch in job.epochs(count):
                self._epoch(epoch)
                totals.append(self.state["total"])
            if count == 1:
                self.optimizer.param_groups[0]["lr"] *= 0.5
        result = {
            "model": self.model.state_dict(),
            "average": self.average.state_dict(),
            "optimizer": self.optimizer.state_dict(),
            "state": self.state,
            "seen": dict(self.seen),
            "num_steps": job.num_steps,
            "next draw": torch.rand((), generator=self.noise),
        }
        return {"resumed": resumed, "result": copy.deepcopy(result)}

    def _epoch(self, epoch: int) -> None:
        has, model, state, group = self.has, self.model, self.state, self.optimizer.param_groups[0]
        if has("peeks"):
            next(self._batches(self.loader))
        if self.case.schedule == "top of epoch" and epoch:
            self.schedule.step()
        if has("decays the rate"):
            group["lr"] *= 0.8
        if has("decays a coefficient"):
            state["coefficient"] *= 0.9
        if has("clamps weights"):
            with torch.no_grad():
                model.first.weight.clamp_(-0.4, 0.4)
        if has("shrinks weights"):
            model.last.weight.data = 0.9 * model.last.weight.data
        if self.no_moments is not None:
            self.optimizer.load_state_dict(
                self.no_moments | {"param_groups": self.optimizer.state_dict()["param_groups"]}
            )
        if has("sums an epoch's loss"):
            state["total"] = 0.0
            state["sum"].zero_()
            self.losses = state["losses"] = []
            state["totals"].append(-1.0)
        if has("anneals a buffer"):
            model.temperature = 0.9 * model.temperature
        if has("freezes a layer") and epoch == 1:
            model.first.bias.requires_grad_(False)
        for _ in range(1 + has("two passes")):
            scale = state["coefficient"]
            if has("draws at the top"):
                scale *= 1 + (torch.rand(()).item() + np.random.rand() + random.random()) / 10
            if has("own generators"):
                scale *= 1 + self.np_noise.random() / 10
            self._pass(self._make_loader() if self.case.loader == "drawn subset" else self.loader, epoch, scale)
        if has("validates"):
            with torch.no_grad():
                model.eval()
                state["error"] = self.job.sum(sum(float((model(x) - y).abs().sum()) for x, y in self.validation))
                model.train()
        if self.case.schedule == "end of epoch":
            self.schedule.step()

    def _pass(self, loader: Any, epoch: int, scale: float) -> None:
        has, model, optimizer = self.has, self.model, self.optimizer
        for x, y in self._batches(loader):
            index = (loader.batch_sampler if self.case.loader == "own DataLoader" else loader).batch_index
            self.seen[index] += 1
            if has("rate by batch number"):
                optimizer.param_groups[0]["lr"] = 0.03 * (1 - (epoch + index / NUM_BATCHES) / NUM_EPOCHS)
            model.count += has("extra state")
            if has("growing cache"):
                model.cache = torch.ones(len(model.cache) + 1 + self.job.worker_index)
            if has("growing buffer"):
                model.history = torch.cat([model.history, y[0]])
            if has("own generators"):
                x = x + 0.1 * torch.randn(4, generator=self.noise)
            loss = scale * (model(x + self.offset) - y).square().mean()
            loss.backward()
            self.state["total"] += loss.item()
            self.state["sum"] += loss.detach()
            self.losses.append(loss.item())
            if not has("accumulates") or index % 4 == 3 or index == NUM_BATCHES - 1:
                optimizer.step()
                optimizer.zero_grad()
                if self.case.schedule == "per step":
                    self.schedule.step()
                if has("averages weights"):
                    for average, param in zip(self.average.parameters(), model.parameters(), strict=True):
                        average.data.lerp_(param.data, 0.1)
            if has("breaks") and index == 3 and epoch == 1:
                break

    def _augmentation(self) -> Any:
        own = self.py_noise.random() if self.has("own generators") else 0.0
        return own + (torch.randn(4) if self.has("augments") else 0.0)

    def _make_loader(self) -> Any:
        job, kind, weights = self.job, self.case.loader, 1 + self.points.x[:, 0].abs()
        if kind == "own DataLoader":
            sampler = ht.BalancedBatchSampler(data.BatchSampler(data.RandomSampler(self.points), BATCH, False), job)
            return data.DataLoader(self.points, batch_sampler=sampler)
        if kind == "drawn subset":
            drawn = data.Subset(self.points, list(data.WeightedRandomSampler(weights, NUM_SAMPLES)))
            return ht.DistributedLoader(drawn, BATCH, job, shuffle=False)
        if kind in ("shuffled", "stream"):
            return ht.DistributedLoader(self.points if kind == "shuffled" else Shuffled(), BATCH, job)
        if kind == "weighted":
            return ht.DistributedLoader(
                self.points, BATCH, job, sampler=data.WeightedRandomSampler(weights, NUM_SAMPLES)
            )
        return ht.DistributedLoader(
            self.points, BATCH, job, sampler=data.RandomSampler(self.points, generator=self.order)
        )

    def _batches(self, loader: Any) -> Iterator[Any]:
        return loader.batch_sampler.iterate(loader) if self.case.loader == "own DataLoader" else iter(loader)


def check_case(case: Case, folder: Path, run: Callable[[Callable[[Job], Any]], list[Any]]) -> None:
    """Compare the uninterrupted run with one that is interrupted after each of the case's intervals.

    An interrupted attempt leaves its first checkpoint. ``run`` runs a job and returns the results of its workers.
    """
    num_kept = itertools.count()

    def attempt(every: int, *, saves: bool = True) -> list[Any]:
        keep = next(num_kept) if saves else 0

        def worker(job: Job) -> dict[str, Any]:
            for path in sorted(folder.glob("step-*"))[keep:] if job.is_first else ():
                shutil.rmtree(path)
            return Script(job, case, is_later=keep > 0).run(str(folder) if saves else "", every)

        # A finished job cannot compare a loader that is made in its epochs, and so ends well only as a restart.
        with mock.patch.dict(os.environ, {LAUNCH_VARIABLE: folder.name} if case.loader == "drawn subset" else {}):
            return run(worker)

    whole = attempt(1, saves=False)
    for number, every in enumerate([*case.intervals, 1000]):
        for want, got in zip(whole, attempt(every), strict=True):
            assert got["resumed"] == (number > 0), case
            assert_same(got["result"], want["result"], f"attempt {number} of {case}")


def assert_same(got: Any, want: Any, where: str) -> None:
    if isinstance(want, dict):
        assert got.keys() == want.keys(), where
        for key in want:
            assert_same(got[key], want[key], f"{key} of {where}")
    elif isinstance(want, torch.Tensor):
        assert torch.equal(got, want), f"{where}: {got} != {want}"
    else:
        assert got == want, f"{where}: {got} != {want}"


def main(first: int, stop: int) -> None:
    for seed in range(first, stop):
        rng = random.Random(seed)
        case, place = draw_case(rng, owns_global_rng=True), rng.choice(["auto", "servers"])

        def run(worker: Callable[[Job], Any], place: str = place) -> list[Any]:
            result = hpcps.run(worker, optimizer_on=place)
            return [] if result is None else [result]

        check_case(case, Path(f"case-{seed}"), run)
    sys.stdout.write("all cases resume exactly\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
