"""What a seed chooses, and what follows from that for balancing. Nothing here asks hpcps."""

from __future__ import annotations

import enum
import random
from dataclasses import dataclass
from typing import Any

from script_losses import LOSSES

__all__ = ["DIMENSIONS", "NUM_EPOCHS", "STEPS_PER_EPOCH", "Choices", "Permission", "choose"]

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


class Permission(enum.Enum):
    """Whether hpcps may balance a script in one way."""

    FORBIDDEN = enum.auto()
    ALLOWED = enum.auto()
    """The result would be right, but the manual says that hpcps need not find that out."""
    EXPECTED = enum.auto()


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
    def times(self) -> set[str]:
        """When its side effects happen."""
        return {self.average, self.teacher, self.callback, self.collective} - {"never"}

    @property
    def cutting(self) -> Permission:
        """Whether a global batch can be split unevenly."""
        if LOSSES[self.loss].is_coupled or self.batch == 1:
            return Permission.FORBIDDEN
        has_stacked_gather = self.loop == "lightning" and self.outputs == "gathered"
        if has_stacked_gather or self.extra_batch != "none":
            return Permission.ALLOWED
        return Permission.EXPECTED

    @property
    def moving(self) -> Permission:
        """Whether a micro-batch can run on another worker: only if it leaves nothing behind but its gradient."""
        # Lightning's self.log keeps nothing in the script: the value can return to the worker that drew the batch.
        logs = self.loop == "lightning" and self.collective == "iteration"
        times = (self.average, self.teacher, self.callback) if logs else self.times
        leaves_something = "iteration" in times or self.outputs in ("kept", "gathered")
        if self.accumulation == 1 or self.loop == "plain" or leaves_something:
            return Permission.FORBIDDEN
        has_unknown_statement = self.loop == "accelerate" and self.outputs == "printed"
        has_unknown_hook = self.loop == "lightning" and self.style == 1 and "step" in self.times
        is_unclear = logs or has_unknown_statement or has_unknown_hook or LOSSES[self.loss].reads_batch
        if is_unclear or self.extra_batch != "none":
            return Permission.ALLOWED
        return Permission.EXPECTED

    @property
    def is_separable(self) -> bool:
        return Permission.EXPECTED in (self.cutting, self.moving)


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
    if drawn["loop"] == "micro_batches":
        drawn["accumulation"] = max(2, drawn["accumulation"])
    if drawn["device"] == "mock" and drawn["kernels"] == "math":  # it has no other kernel
        drawn["kernels"] = "eager"
    if LOSSES[drawn["loss"]].is_coupled:  # one sample has no other to depend on
        drawn["batch"] = max(2, drawn["batch"])
    drawn["has_short_batch"] &= drawn["batch"] > 1
    drawn["has_little_memory"] &= drawn["device"] == "mock" and drawn["batch"] >= 8
    return Choices(**drawn)
