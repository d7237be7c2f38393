"""Compressed pushes on real ranks: the volume reported is that sent, nothing is lost, an emulated link takes time."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from mpi_ranks import Ranks

import hpcps
import hpcps.torch as ht
from hpcps.telemetry.reader import read_run
from hpcps.transport.messages import Messenger
from hpcps.transport.tags import Tag

pytestmark = pytest.mark.usefixtures("on_servers")

MODES = pytest.mark.parametrize("mode", ["auto", "messages", "rma"])
SAMPLES, FEATURES, WIDTH, BATCH, RATE = 96, 6, 200, 8, 0.5


@dataclass
class Outcome:
    """What a worker had at its end."""

    values: np.ndarray
    residual: np.ndarray


@pytest.fixture(autouse=True)
def excepthook(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    yield


def data() -> torch.Tensor:
    return torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(3))


def train(folder: Path, *, epochs: int, **settings: object) -> Outcome | None:
    """A loss whose gradient is the same wherever the parameters stand; None on a server."""
    try:
        with hpcps.init(log={"dir": str(folder), "progress_s": 1000.0}, **settings) as job:
            model = torch.nn.Linear(FEATURES, WIDTH, bias=False)
            torch.nn.init.zeros_(model.weight)
            factors = torch.linspace(0.01, 3.0, WIDTH)
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, job)
            loader = ht.DistributedLoader(torch.utils.data.TensorDataset(data()), BATCH, job=job)
            for _ in job.epochs(epochs):
                for (inputs,) in loader:
                    optimizer.zero_grad()
                    (model(inputs) * factors).sum(1).mean().backward()
                    optimizer.step()
            client = job.loop.client
            residual = [client.compression.take_residual(shard) for shard in client.route.shards]
            return Outcome(
                values=model.weight.detach().numpy().reshape(-1).copy(),
                residual=np.concatenate(residual),
            )
    except SystemExit as left:
        assert left.code == 0
        return None


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("rule", ["*=fp16", "*=int8", "*=onebit", "*=topk:0.05", "*=auto"])
@MODES
def test_nothing_is_lost_and_the_reported_volume_is_correct(
    ranks: Ranks, tmp_path: Path, mode: str, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    send = Messenger.send

    def counting(self: Messenger, rank: int, tag: Tag, head: bytes, *more: Any, **options: Any) -> None:
        if tag is Tag.PUSH:
            sent.append(len(head) + more[0].size)
        send(self, rank, tag, head, *more, **options)

    monkeypatch.setattr(Messenger, "send", counting)
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    # Between hosts the group's sum would be compressed too, with residuals that this test does not read.
    reduce = "mpi" if len(set(ranks.gather(socket.gethostname()))) > 1 else "auto"
    outcome = train(
        folder,
        epochs=3,
        compression={"rules": (rule,)},
        comm={"mode": mode, "reduce": reduce, "shard_bytes": 1024, "deadline_s": 40.0, "checksum": True},
    )
    outcomes = [found for found in ranks.gather(outcome) if found is not None]
    volumes = ranks.gather(sum(sent))

    def check() -> None:
        assert len(outcomes) == ranks.size - 1
        residual = sum(found.residual.astype(np.float64) for found in outcomes)
        gradient = torch.linspace(0.01, 3.0, WIDTH).double()[:, None] * data().double().sum(0)[None, :]
        expected = (-RATE * 3 / BATCH * gradient).reshape(-1).numpy()
        for found in outcomes:
            np.testing.assert_allclose(
                found.values - RATE * residual, expected, rtol=0, atol=2e-4 * np.abs(expected).max()
            )
        steps = read_run(folder).steps
        for rank in range(1, ranks.size):
            assert sum(step.push_bytes for step in steps if step.rank == rank) == volumes[rank]

    ranks.check(check)


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@MODES
def test_an_emulated_link_delays_transfers(ranks: Ranks, tmp_path: Path, mode: str) -> None:
    folder = Path(ranks.comm.bcast(str(tmp_path)))
    rate = 200e3
    comm = {"mode": mode, "deadline_s": 40.0, "shard_bytes": 4800}
    train(folder, epochs=1, comm=comm, emulate={"link_bytes_per_s": rate})

    def check() -> None:
        """One worker pushes the only shard and gets its response over its link; the others wait for what it forwards.

        A pause that the machine drew out is taken off the next one, so only the sum is bounded, but for one pause.
        """
        all_steps = read_run(folder).steps
        for rank in range(1, ranks.size):
            steps = [step for step in all_steps if step.rank == rank]
            for step in steps[1:]:  # the first has the first values
                assert step.pull_bytes == 4800
                assert (step.push_bytes > 4800) == (rank == 1)
            carried = 9600 * len(steps) - 4800
            assert sum(step.step_s for step in steps) >= 0.999 * carried / rate, "faster than the link"

    ranks.check(check)
