"""Why a loss needs equal batch sizes, and what the user can do about it.

``--loss`` only says how a loss is reduced. It is offered where that is unknown, and then through a measurement, but
never where the samples are known to depend on each other.
"""

from __future__ import annotations

import enum

from hpcps.torch.trace.sample_labels import Cause

__all__ = ["BY_CAUSE", "Objection"]

_MEASURE = (
    "run `hpcps compare --loss mean` with your script if the loss is a mean over the local samples, or with --loss"
    " sum if it is a sum or is normalized over all ranks; it prints the launch command if gradients and replicas agree"
)
_WHOLE = (
    "its batches must keep their size, so only whole micro-batches of gradient accumulation can be balanced (see"
    " hpcps.integrations.ddp.micro_batches)"
)
_POOL = "compute it from sums and counts that all_reduce has added over all ranks"
_OFF = "--heterogeneous off prevents that"


class Objection(enum.Enum):
    """A cause and its remedy. Where workers differ, the last one is given."""

    UNKNOWN = "cannot tell how the loss is reduced over the batch", _MEASURE
    PARTS = "the script slices the samples of its batch, or passes them one by one", _MEASURE
    REORDERS = "the script reorders the samples of its batch, so one sample's loss depends on others", _WHOLE
    POSITION = "the loss depends on the place of a sample in its batch, as with in-batch negatives", _WHOLE
    SIZE = (
        "a constant inside the loss equals the batch size or its inverse, in code where hpcps cannot correct it",
        "apply it with * or / outside custom functions and checkpoints, or to the reduced loss",
    )
    FOLLOWS = (
        "a number inside the loss follows the local batch size",
        "write the loader's batch_size in place of len(batch), or apply the number to the reduced loss",
    )
    STATISTIC = (
        "the loss uses a statistic of the local batch, such as its mean or its maximum",
        f"{_POOL} (for a sum with a gradient, the differentiable torch.distributed.nn.functional.all_reduce);"
        f" otherwise {_WHOLE}",
    )
    PAIRS = "the loss compares the samples of a local batch with each other (in-batch negatives)", _WHOLE
    UPDATE = (
        "a gradient reaches the parameters without loss.backward(), so it cannot be weighted",
        "add its term to the loss",
    )
    GATHER = (
        "the script calls all_gather on its batch and feeds the result to the loss, which needs equal sizes",
        "if it needs only sums and counts, use all_reduce; otherwise this script cannot be balanced",
    )
    NUMBER = "the loss uses a number that the script has computed in Python from its local batch", _POOL
    CHANGED = (
        "the loss has begun to use other samples of the local batch, so some hundred earlier gradients may differ from"
        " torchrun's",
        _OFF,
    )
    LATE_GATHER = (
        "the loss has begun to use rows that were gathered from resized batches, so the latest gradients may differ"
        " from torchrun's",
        f"if it needs only sums and counts, use all_reduce; otherwise {_OFF}",
    )
    LATE_NUMBER = (
        "a Python number in the loss has begun to differ between workers, as one from a count of the local batch does,"
        " so the latest gradients may differ from torchrun's",
        f"{_POOL}; otherwise {_OFF}",
    )
    CARRIED = (
        "the script carries a state with one row per sample, such as a hidden state, from one batch to the next",
        "only a script that resets it for each batch can be balanced",
    )
    RARE = (
        "a term of the loss appears too rarely to be checked, so the gradients that had it may differ from torchrun's",
        _OFF,
    )

    def cause(self, site: str) -> str:
        """Return the cause, with the script's ``file:line`` if that is known."""
        return f"{self.value[0]} (at {site})" if site else self.value[0]

    def describe(self, site: str) -> str:
        """Return the cause and the remedy."""
        return f"{self.cause(site)}; {self.value[1]}"


BY_CAUSE = {
    Cause.REORDERED: Objection.REORDERS,
    Cause.UNTRACKED: Objection.UNKNOWN,
    Cause.POSITION: Objection.POSITION,
    Cause.SIZE: Objection.SIZE,
    Cause.STATISTIC: Objection.STATISTIC,
    Cause.PAIRS: Objection.PAIRS,
    Cause.GATHER: Objection.GATHER,
}
