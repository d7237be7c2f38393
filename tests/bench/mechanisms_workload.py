"""What mechanisms.py trains: a model that predicts the next byte of a text, or one with a large embedding table.

The text is the standard library's sources, which every machine has. A run sees too little of it to overfit, so the
validation loss is a steady measure of progress.
"""

from __future__ import annotations

import functools
import random
import re
import sysconfig
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

CONTEXT = 8
NUM_VALIDATION = 8192
LONGEST_TEXT = 1024
NUM_ROWS = 1_000_000
NUM_FIELDS = 26
STALL_FRAC = 0.05
"""Of a worker's steps, as on the race's cluster ``jitter``."""
OPTIMIZERS = {
    "SGD": functools.partial(torch.optim.SGD, lr=0.2, momentum=0.9),
    "NAdam": functools.partial(torch.optim.NAdam, lr=1e-4),
    "Adagrad": functools.partial(torch.optim.Adagrad, lr=0.02),
}
"""SGD has half the rate that is best for one process, which leaves a margin for stale gradients."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A cluster and a training run.

    Args:
        speeds: relative speed of each worker's emulated device.
        step_s: their time for a perfectly balanced global batch; 0: no emulation.
        num_steps: of a run.
        batch: samples of a global batch.
        widths: of the hidden layers.
        optimizer: a key of `OPTIMIZERS`.
        num_servers: server ranks.
        link_mbit: of each server's host and then each worker's, in the network lab; empty: no lab.
        is_launched: without the lab, ranks are processes of ``hpcps launch`` and not threads.
        throttle_step: from this step on, the first worker has a third of its speed; 0: never.
        stall_s: length of a stall; 0: there are none.
        first_stall_step: no worker stalls before it.
        latencies_s: one-way delay of each worker's pushes and responses; empty: none.
        has_lengths: a sample takes time in proportion to the length of a paragraph of the text.
        row_width: of the embedding table; 0: the model of bytes.
        is_frozen: the table is not trained.
    """

    speeds: tuple[float, ...] = (1, 1, 1, 1)
    step_s: float = 0.08
    num_steps: int = 60
    batch: int = 252
    widths: tuple[int, ...] = (64,)
    optimizer: str = "SGD"
    num_servers: int = 1
    link_mbit: tuple[int, ...] = ()
    is_launched: bool = False
    throttle_step: int = 0
    stall_s: float = 0.0
    first_stall_step: int = 0
    latencies_s: tuple[float, ...] = ()
    has_lengths: bool = False
    row_width: int = 0
    is_frozen: bool = False

    def speed(self, worker: int, step: int) -> float:
        is_throttled = worker == 0 and 0 < self.throttle_step <= step
        return self.speeds[worker] / (3 if is_throttled else 1)

    def stalls_s(self, seed: int) -> np.ndarray:
        """Shape [steps, workers]."""
        is_stalled = np.random.default_rng(seed).random((self.num_steps, len(self.speeds))) < STALL_FRAC
        is_stalled[: self.first_stall_step] = False
        return self.stall_s * is_stalled

    def samples_s(self, seed: int) -> np.ndarray:
        """The time of each sample of the run at speed 1."""
        lengths = np.ones(self.num_steps * self.batch)
        if self.has_lengths:
            texts = [text for text in re.split(rb"\n\s*\n", read_text()) if text.strip()]
            lengths = np.minimum(random.Random(seed).choices(list(map(len, texts)), k=lengths.size), LONGEST_TEXT)
        return lengths / lengths.mean() * self.step_s * sum(self.speeds) / self.batch

    def samples(self, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Inputs and classes of the run."""
        num_samples = self.num_steps * self.batch
        rng = np.random.default_rng(seed)
        if not self.row_width:
            train = _windows()[0]
            chosen = train[rng.integers(len(train), size=num_samples)].long()
            return chosen[:, :-1], chosen[:, -1]
        # The frequency of an id is inverse to its rank, and ranks are scattered over the table.
        ids = (NUM_ROWS ** rng.random((num_samples, NUM_FIELDS))).astype(np.int64) * 2_654_435_761 % NUM_ROWS
        return torch.from_numpy(ids), torch.from_numpy(np.sin(ids).sum(1) > 0).long()

    def model(self, table: nn.Module | None = None) -> nn.Sequential:
        """An embedding, and the dense layers."""
        width = self.row_width or CONTEXT * 12
        layers: list[nn.Module] = [nn.Flatten()]
        for following in self.widths:
            layers += [nn.Linear(width, following), nn.Tanh()]
            width = following
        if table is None:
            return nn.Sequential(nn.Embedding(256, 12), *layers, nn.Linear(width, 256))
        return nn.Sequential(table, *layers, nn.Linear(width, 2))

    def model_bytes(self) -> int:
        return sum(param.nbytes for param in self.model().parameters())


@functools.cache
def read_text() -> bytes:
    return b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_paths()["stdlib"]).glob("[a-e]*.py")))


@functools.cache
def _windows() -> tuple[torch.Tensor, ...]:
    """Those for training and those for validation. They do not overlap."""
    windows = torch.frombuffer(bytearray(read_text()), dtype=torch.uint8).unfold(0, CONTEXT + 1, CONTEXT + 1)
    return windows[np.random.default_rng(0).permutation(len(windows))].tensor_split([-NUM_VALIDATION])


def validation_loss(model: nn.Module) -> float:
    held_out = _windows()[1].long()
    with torch.no_grad():
        return float(nn.functional.cross_entropy(model.eval()(held_out[:, :-1]), held_out[:, -1]))
