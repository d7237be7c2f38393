"""The jobs whose checkpoints are pinned, each with hpcps and in plain PyTorch. Changing them invalidates the pins.

adam        shuffled batches, Adam with weight decay and a schedule; two workers, two servers
residuals   one-bit gradients with error feedback; two workers. The loss is linear and the optimizer is SGD, so the
            result differs from plain PyTorch by exactly the residuals that were never applied.
table       an embedding table with Adagrad; some rows are never trained and come from the table's seed
rowwise     the same with row-wise Adagrad, on two servers; the script also keeps a list and a tensor
ftrl        likewise with FTRL
hashed      likewise with Adagrad and a table that takes any id
groups      two groups of two workers with local steps and Adam. Each group has a constant gradient of its own, so its
            optimizer state follows from its number of steps, whichever batches it got.
"""

from __future__ import annotations

import copy
import sys
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

import hpcps.torch as ht

NUM_SAMPLES, BATCH, NUM_EPOCHS = 60, 6, 2
NUM_STEPS = NUM_EPOCHS * NUM_SAMPLES // BATCH
NUM_ROWS, WIDTH = 50, 8
LEARNING_RATE = 0.05
KEEPING = ("rowwise", "ftrl", "hashed")
WITH_TABLE = ("table", *KEEPING)


def numbers(*shape: int, phase: int) -> torch.Tensor:
    """Irregular values in [-1, 1] that depend on no random number generator."""
    return torch.from_numpy(np.sin(phase + np.arange(np.prod(shape)) ** 2.0)).float().view(shape)


INPUTS, TARGETS = numbers(NUM_SAMPLES, WIDTH, phase=1), numbers(NUM_SAMPLES, 4, phase=2)
IDS = torch.arange(NUM_SAMPLES) * 7 % 40


class Net(nn.Module):
    def __init__(self, case: str, table: nn.Module | None) -> None:
        super().__init__()
        self.is_linear = case == "residuals"
        hidden = [] if self.is_linear else [nn.Linear(WIDTH, 40), nn.Tanh()]
        self.layers = nn.Sequential(*hidden, nn.Linear(40 if hidden else WIDTH, 4))
        for phase, parameter in enumerate(self.parameters()):
            parameter.data.copy_(0.5 * numbers(*parameter.shape, phase=phase))
        self.table = table

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        """The loss."""
        outputs = self.layers(INPUTS[samples] if self.table is None else self.table(IDS[samples]))
        return (outputs * TARGETS[samples] if self.is_linear else (outputs - TARGETS[samples]).square()).mean()


def make_model(case: str, *, seed: int = 5) -> Net:
    if case not in WITH_TABLE:
        return Net(case, None)
    return Net(case, ht.ServerEmbedding(None if case == "hashed" else NUM_ROWS, WIDTH, seed=seed))


def make_optimizer(case: str, model: nn.Module) -> torch.optim.Optimizer:
    if case == "ftrl":
        return ht.FTRL(model.parameters(), lr=LEARNING_RATE, l1=1e-3, l2=0.01, beta=0.1)
    kinds = {"adam": torch.optim.Adam, "residuals": torch.optim.SGD, "rowwise": ht.RowWiseAdagrad}
    kind = kinds.get(case, torch.optim.Adagrad)
    return kind(model.parameters(), lr=LEARNING_RATE, weight_decay=0.01 if case == "adam" else 0.0)


def make_schedule(case: str, optimizer: torch.optim.Optimizer) -> torch.optim.lr_scheduler.LRScheduler:
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9 if case == "adam" else 1.0)


def step(model: Net, optimizer: Any, schedule: Any, samples: torch.Tensor) -> None:
    optimizer.zero_grad()
    model(samples).backward()
    optimizer.step()
    schedule.step()


def weights_of(model: Net) -> dict[str, torch.Tensor]:
    weights = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    if model.table is not None:
        weights["table.weight"] = model.table.rows(torch.arange(NUM_ROWS))
    return weights


def train(job: Any, case: str, *, is_recording: bool = False) -> tuple[dict[str, torch.Tensor], int]:
    """Returns the final weights, and the number of steps made in this attempt."""
    model = make_model(case)
    optimizer = ht.DistributedOptimizer(make_optimizer(case, model), model, job)
    schedule = make_schedule(case, optimizer)
    loader = ht.DistributedLoader(TensorDataset(torch.arange(NUM_SAMPLES)), BATCH, job)
    history, total = [], torch.zeros(())
    job.checkpoint(schedule=schedule, **({"history": history, "total": total} if case in KEEPING else {}))
    if is_recording and case == "table" and job.is_first:
        np.save("first_rows.npy", model.table.rows(torch.arange(NUM_ROWS)).numpy())
    num_steps = 0
    for _ in job.epochs(NUM_EPOCHS):
        for (samples,) in loader:
            step(model, optimizer, schedule, samples)
            num_steps += 1
            history.append(len(history))
            total += 2
    assert case not in KEEPING or (history, total) == (list(range(NUM_STEPS)), 2 * NUM_STEPS)
    if is_recording and case == "table" and job.is_first:
        torch.save(model.state_dict(), "state_dict.pt")
    return weights_of(model), num_steps


def train_plain(case: str, first_rows: torch.Tensor, num_steps: int) -> tuple[Net, torch.optim.Optimizer]:
    """The same steps without hpcps, in the release's order of samples for seed 0."""
    table = nn.Embedding.from_pretrained(first_rows.clone(), freeze=False) if case in WITH_TABLE else None
    model = Net(case, table)
    optimizer = make_optimizer(case, model)
    schedule = make_schedule(case, optimizer)
    orders = [np.random.default_rng((0, 0, epoch)).permutation(NUM_SAMPLES) for epoch in range(NUM_EPOCHS)]
    for samples in torch.from_numpy(np.concatenate(orders)).split(BATCH)[:num_steps]:
        step(model, optimizer, schedule, samples)
    return model, optimizer


def step_in_group(model: nn.Module, optimizer: Any, group: int) -> None:
    """The groups' gradients have equal signs, so every step of Adam moves the weights alike."""
    optimizer.zero_grad()
    model((1 + group) * (2 + numbers(1, WIDTH, phase=3))).mean().backward()
    optimizer.step()


def make_group_model() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(WIDTH, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model, torch.optim.Adam(model.parameters(), lr=LEARNING_RATE)


def train_groups(job: Any) -> tuple[torch.Tensor, dict[int, Any]]:
    """Returns the final weights, and the optimizer state before the first step of this attempt."""
    model, plain = make_group_model()
    optimizer = ht.DistributedOptimizer(plain, model, job)
    loader = ht.DistributedLoader(TensorDataset(torch.arange(NUM_SAMPLES)), BATCH, job)
    job.checkpoint()
    first_state = None
    for _ in job.epochs(NUM_EPOCHS):
        for _batch in loader:
            if first_state is None:
                first_state = copy.deepcopy(optimizer.state_dict()["state"])
            step_in_group(model, optimizer, job.worker_index // 2)
    return model.weight.detach().clone(), first_state


if __name__ == "__main__":
    with ht.init() as job:
        if sys.argv[1] == "groups":
            train_groups(job)
        else:
            train(job, sys.argv[1], is_recording=True)
