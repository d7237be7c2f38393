"""Loss weights and SyncBatchNorm on a device: the numbers of the CPU, and no wait for a declared loss."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from ranks import run_ranks
from torch import nn
from torch.nn.functional import cross_entropy

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.engine.device.devices import accelerator
from hpcps.engine.loss import weights as loss_weights
from hpcps.runtime.job import Job

KIND = "cuda" if torch.cuda.is_available() else "standin"
BATCH = 8
torch.manual_seed(5)
MODEL = nn.Sequential(nn.Linear(4, 6), nn.SyncBatchNorm(6), nn.Linear(6, 3))
X, Y = torch.randn(5 * BATCH, 4), torch.randint(3, (5 * BATCH,))


def trainer(kind: str, targets: torch.Tensor, model: nn.Module = MODEL[0]) -> Callable[[Job], list[torch.Tensor]]:
    def worker(job: Job) -> list[torch.Tensor]:
        device = torch.device(kind, job.worker_index % accelerator().device_count()) if kind != "cpu" else kind
        own = copy.deepcopy(model).to(device)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(own.parameters(), lr=0.1), own, job)
        for x, y in ht.DistributedLoader(torch.utils.data.TensorDataset(X, targets), BATCH, job, shuffle=False):
            optimizer.zero_grad()
            cross_entropy(own(x.to(device)), y.to(device)).backward()
            optimizer.step()
        return [each.cpu() for each in own.state_dict().values()]

    return worker


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Grows by one with each count that a worker waits for."""
    found, read = [], loss_weights.read_together
    monkeypatch.setattr(loss_weights, "read_together", lambda counts: found.extend([1] * len(counts)) or read(counts))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("model", [MODEL[0], MODEL], ids=["linear", "SyncBatchNorm"])
def test_ignored_targets_give_the_same_result_as_on_the_cpu(model: nn.Module) -> None:
    targets = Y.clone()
    targets[::3] = -100
    on_cpu, on_device = (run_ranks(trainer(kind, targets, model), num_workers=2).results for kind in ("cpu", KIND))
    torch.testing.assert_close(on_device, on_cpu, rtol=0, atol=1e-3 if KIND == "cuda" else 1e-6)


def test_a_declared_loss_is_not_waited_for(reads: list[int]) -> None:
    run_ranks(trainer(KIND, Y), num_workers=2, config=RunConfig(loss="mean"))
    assert reads == []


def test_targets_that_are_ignored_only_later_give_the_same_result_as_on_the_cpu() -> None:
    targets = Y.clone()
    targets[2 * BATCH :: BATCH] = -100
    on_cpu, on_device = (run_ranks(trainer(kind, targets), num_workers=2).results for kind in ("cpu", KIND))
    torch.testing.assert_close(on_device, on_cpu, rtol=0, atol=1e-3 if KIND == "cuda" else 1e-6)
