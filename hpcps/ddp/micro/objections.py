"""The reasons to leave every worker its own micro-batches, each with what the script can do about it."""

from __future__ import annotations

import enum
from typing import NamedTuple

__all__ = ["Finding", "Objection"]

_ONCE = "do that once per optimizer step, after its last backward pass (in Lightning: on_before_optimizer_step)"


class Objection(enum.Enum):
    """A cause, with a place for the script's file and line, and its remedy. Where several hold, the last is given."""

    CHANGES = "a micro-batch updates {what}, which outlives it", _ONCE
    TOTAL = (
        "a micro-batch adds a value to a tensor that outlives it{at}, such as a total of the losses",
        "if only its sum over all ranks is used, pass micro_batches=True to the adapter's Accelerator or Trainer; in"
        " Lightning, use self.log",
    )
    KEEPS = "a micro-batch keeps a result{at} for later", "log it at once instead, as with Lightning's self.log"
    WRITES = "a micro-batch updates a tensor that outlives it{at}, such as a moving average", _ONCE
    NUMBER = (
        "the loss uses a number that differs between micro-batches or workers{at}, and does not come from the batch",
        "put it into the batch",
    )
    TENSOR = (
        "the loss uses a tensor that differs between workers{at}, and is not part of the batch",
        "give all workers the same values, or put it into the batch",
    )
    NOT_FROM_BATCH = "the loss{at} is not computed from the tensors of the batch", "let the loader yield the tensors"
    CARRIES = (
        "the loss{at} depends on an earlier micro-batch",
        "carry a state only from one optimizer step to the next",
    )
    FETCHES = "the script reads another batch inside a micro-batch{at}", "let one loader yield both"
    GRADIENT = "the script reads or changes the gradient between the micro-batches of a step{at}", _ONCE
    UPDATES = "parameters or learning rates change between the micro-batches of a step{at}", _ONCE
    UNEVEN = "the workers' batch sizes already differ", ""
    UNSENDABLE = "a batch cannot be sent: it holds {what}", "collate only tensors, arrays, numbers and text"
    IRREGULAR = (
        "the script runs a collective between the micro-batches of a step{at} that is not a gather or a sum in each of"
        " them",
        "run it once per step",
    )
    FEEDS = (
        "the result of a collective{at} feeds the gradient, so all workers need the same number of micro-batches",
        "compute it before the step's first micro-batch",
    )
    SYNCS = (
        "the gradients are not reduced exactly in the last micro-batch of each step{at}",
        "reduce them there and only there",
    )
    DRIFTS = (
        "{what} was equal on all workers and has begun to differ, as it does if some micro-batches update it",
        f"if so, {_ONCE}",
    )
    NO_LOSS = "no loss was seen", "call loss.backward() in each micro-batch"


class Finding(NamedTuple):
    """An objection, and the script's file and line that has caused it, or else the object that has."""

    objection: Objection
    where: str = ""

    @property
    def cause(self) -> str:
        """What the script does."""
        template: str = self.objection.value[0]
        return template.format(at=f" ({self.where})" if self.where else "", what=self.where)

    @property
    def remedy(self) -> str:
        """What it can do instead; "" if nothing."""
        return self.objection.value[1]

    def __str__(self) -> str:
        return f"{self.cause}; {self.remedy}" if self.remedy else self.cause
