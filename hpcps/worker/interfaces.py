"""What the job, loaders and the optimizer say to each other: where a script is in an epoch, and what a step needs."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

from hpcps.protocol.control import STREAM_SAMPLES, BatchAssignment
from hpcps.worker.epoch import Epoch

__all__ = ["STREAM_SAMPLES", "Contribution", "Epoch", "BatchAssignment", "Stepper"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """What a group's step says besides the gradient itself.

    Args:
        weight: samples (or tokens) that the gradient is the mean of.
        share_frac: the group's part of a full global batch.
        options: numeric options of all parameter groups, flattened.
        present: one entry a tensor: whether anyone in the group had a gradient.
        sample_cost: mean cost of a sample of the step, in units of a mean sample of the data; 1 where unknown.
    """

    weight: float
    share_frac: float
    options: tuple[float, ...]
    present: Sequence[bool]
    sample_cost: float = 1.0


class Stepper(Protocol):
    """What the job needs of its optimizers."""

    @property
    def num_uses(self) -> int:
        """Gradients that the script has made."""

    def autocast(self) -> AbstractContextManager[object]:
        """Compute in the numbers that this worker's device is quickest with."""

    def backward(self, loss: Any, **options: Any) -> None:
        """Make the gradient of a loss that was computed so."""

    def end_batch(self, uses: int) -> None:
        """The script is through with a batch, which it got after so many gradients."""

    def idle_step(self) -> None:
        """Take part in the group's step without samples."""

    def drop_summed(self) -> None:
        """Forget a gradient that the group has summed, and nobody will push."""

    def close(self) -> None:
        """The job is over."""

    def before_barrier(self) -> None:
        """This worker is about to wait for all others: let nobody wait for what it does next."""

    def leave_group(self, *, stays: bool, num_groups: int) -> None:
        """So many groups begin anew: unless they stay, end what this one began, or raise where a step is not over."""

    def join_group(self) -> None:
        """Take the newest parameters; all pushes are answered. Collective over the workers."""

    def enter_group(self) -> None:
        """The new groups are in force. Collective over the workers."""

    def save(self, *, between_epochs: bool = False) -> bytes | None:
        """All that a later life of the script is to be told; None: it is in the middle of a step."""

    def begin_to_save(self) -> None:
        """The job saves itself from now on: what cannot be saved is an error now."""

    def resume_from(self, state: bytes) -> None:
        """Be as an earlier life of the script said, with the parameters that the servers have. Collective."""

    def finish(self) -> None:
        """Flush all pushes and give every worker the final parameters. Collective over the workers."""
