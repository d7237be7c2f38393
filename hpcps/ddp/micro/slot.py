"""What a `Session` and the micro-batch that its script is running know of each other."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import torch

from hpcps.ddp.balancing.assignment_client import LoaderSize
from hpcps.worker.stopwatch import Span

__all__ = ["MicroBatchSlot"]


class MicroBatchSlot(Protocol):
    """A whole micro-batch in this worker's step. Its loss needs no weight, and the step is timed as one batch.

    Attributes:
        step: the same object for all micro-batches of a step.
        size: its samples.
        step_samples: samples of all the worker's micro-batches in the step.
        done_samples: samples of its micro-batches up to and including this one.
        is_last: its backward pass reduces the gradient.
        shape: the loader size of the step of all workers; None while it is undecided whether the loader will be split
            instead.
    """

    step: object
    size: int
    step_samples: int
    done_samples: int
    is_last: bool
    shape: LoaderSize | None

    def begin_forward(self, inputs: object, *, syncs: bool) -> None:
        """Run before a training forward pass, whose backward pass reduces the gradient if it ``syncs``."""

    def end_forward(self, outputs: object) -> None:
        """Run after any forward pass."""

    def begin_backward(self, losses: Sequence[torch.Tensor]) -> float:
        """Run before a backward pass. Returns the seconds that hpcps itself has spent since the last call."""

    def end_backward(self, work: Span, *, synced: bool) -> None:
        """Run at its end, with the work since the end of the previous one."""

    def after_backward(self) -> None:
        """Run when it has returned to the script."""
