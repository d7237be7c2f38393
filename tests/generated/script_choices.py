"""What a seed chooses, and what follows from that for balancing. Nothing here asks hpcps."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any

from script_losses import COUPLED_LOSSES, LOSSES

__all__ = ["DIMENSIONS", "NUM_EPOCHS", "STEPS_PER_EPOCH", "Choices", "choose"]

NUM_EPOCHS = 2
STEPS_PER_EPOCH = 16

_WHEN = {"never": 6, "step": 3, "iteration": 1}
DIMENSIONS: dict[str, dict[Any, int]] = {
    "loop": {"plain": 3, "micro_batches": 2, "accelerate": 3, "lightning": 2, "trainer": 2},
    "style": {0: 1, 1: 1},
    "device": {"cpu": 1, "mock": 1},
    "num_workers": {2: 7, 3: 1},
    "precision": {"fp32": 1, "bf16": 1, "fp16": 1},
    "kernels": {"same": 2, "math": 1, "eager": 1},
    "loss": dict.fromkeys(LOSSES, 1),
    "accumulation": {1: 3, 2: 1, 4: 3},
    "batch": {1: 1, 2: 3, 4: 2, 6: 1, 8: 3, 16: 2},
    "width": {16: 2, 21: 1, 32: 2, 64: 2},
    "num_tokens": {2: 1, 4: 1, 5: 1, 8: 1},
    "num_classes": {2: 1, 5: 1, 8: 1},
    "has_short_batch": {False: 2, True: 1},
    "has_little_memory": {False: 1, True: 1},
    "optimizer": {"sgd": 2, "adamw": 1},
    "has_schedule": {False: 1, True: 1},
    "clips": {False: 1, True: 1},
    "average": _WHEN,
    "teacher": _WHEN,
    "callback": _WHEN,
    "collective": _WHEN,
    "outputs": {"dropped": 5, "printed": 3, "kept": 1, "gathered": 1},
    "extra_batch": {"none": 8, "dummy": 1, "replayed": 1},
}
"""The values of each dimension, with their relative frequencies."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """One script.

    Attributes:
        style: which of two common idioms it uses, wherever there are two.
        kernels: what all workers but the first run: the same, SDPA's math kernel, or attention and norm written out.
        has_short_batch: an epoch's last batch is half as large.
        has_little_memory: the mock device cannot hold the batch that the fastest worker's speed deserves.
        average: when a moving average of the parameters is updated. An iteration is a micro-batch.
        teacher: when a momentum teacher, whose output is a target of the loss, is updated.
        callback: when the parameters are recorded.
        collective: what the period of a logged all-reduce is counted in.
        outputs: what becomes of the model's outputs.
        extra_batch: a pass on zeros before each epoch, or a further step on the last batch after it.
    """

    loop: str
    style: int
    device: str
    num_workers: int
    precision: str
    kernels: str
    loss: str
    accumulation: int
    batch: int
    width: int
    num_tokens: int
    num_classes: int
    has_short_batch: bool
    has_little_memory: bool
    optimizer: str
    has_schedule: bool
    clips: bool
    average: str
    teacher: str
    callback: str
    collective: str
    outputs: str
    extra_batch: str

    @property
    def speeds(self) -> tuple[int, ...]:
        return (3, *[1] * (self.num_workers - 1))

    @property
    def num_samples(self) -> int:
        missing = self.batch // 2 if self.has_short_batch else 0
        return self.num_workers * (STEPS_PER_EPOCH * self.accumulation * self.batch - missing)

    @property
    def moves_micro_batches(self) -> bool:
        """Whether it opts in, or accumulates in Trainer's own step with no callback between the micro-batches."""
        has_callback = "iteration" in (self.average, self.teacher, self.callback, self.collective)
        is_known = self.loop == "trainer" and self.style == 0 and not has_callback
        return self.loop == "micro_batches" or (is_known and self.accumulation > 1)

    @property
    def must_be_balanced(self) -> bool:
        """Only a batch of one sample has no rows to give away."""
        return self.batch > 1 or self.moves_micro_batches


def choose(seed: int) -> Choices:
    """Draw a script. Each dimension has its own generator, so that a new one leaves the others as they are."""
    drawn = {
        name: random.Random(f"{seed} {name}").choices(list(values), list(values.values()))[0]
        for name, values in DIMENSIONS.items()
    }
    if drawn["loop"] not in ("plain", "micro_batches"):  # the frameworks know only their own list of devices
        drawn["device"] = "cpu"
    if drawn["loop"] not in ("plain", "accelerate"):
        drawn["extra_batch"] = "none"
    if drawn["loop"] == "micro_batches":  # it declares that a micro-batch leaves only its gradient behind
        drawn["accumulation"] = max(2, drawn["accumulation"])
        drawn |= {name: "step" for name, value in drawn.items() if value == "iteration"}
        drawn["outputs"] = "printed" if drawn["outputs"] == "printed" else "dropped"
    if drawn["device"] == "mock" and drawn["kernels"] == "math":  # it has no other kernel
        drawn["kernels"] = "eager"
    if drawn["loss"] in COUPLED_LOSSES:  # one sample has no other to depend on
        drawn["batch"] = max(2, drawn["batch"])
    drawn["has_short_batch"] &= drawn["batch"] > 1
    drawn["has_little_memory"] &= drawn["device"] == "mock" and drawn["batch"] >= 8
    return Choices(**drawn)
