"""The micro-batch that a worker is running, as the session knows it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from hpcps.ddp.balancing.assignment_client import LoaderSize
from hpcps.worker.stopwatch import Span

__all__ = ["MicroBatch"]


@dataclass(slots=True, kw_only=True)
class MicroBatch:
    """A whole micro-batch in this worker's step, which the session times as one batch.

    Attributes:
        step: the same object for all micro-batches of a step.
        size: its samples.
        step_samples: samples of all the worker's micro-batches in the step.
        done_samples: samples of its micro-batches up to and including this one.
        is_last: its backward pass reduces the gradient.
        shape: the loader size of the step of all workers; None in the first step.
        work: the timed spans up to the end of each of its backward passes.
        has_synced: one of them has reduced a gradient.
        inputs: in the first step, the arguments of its latest forward pass.
    """

    step: object
    size: int
    step_samples: int
    done_samples: int
    is_last: bool
    shape: LoaderSize | None
    work: list[Span] = field(default_factory=list)
    has_synced: bool = False
    inputs: Any = None

    def end_backward(self, work: Span, *, synced: bool) -> None:
        """Run at the end of a backward pass, with the work since the end of the previous one."""
        self.work.append(work)
        self.has_synced |= synced
