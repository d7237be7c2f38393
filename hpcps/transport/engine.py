"""The interface of the progress engine, the part of the C++ extension that works for the progress thread.

Between hosts, that thread wakes up hundreds of times per step, and in Python each wakeup takes the GIL from the script.
The engine waits for MPI's requests, and pushes, sums and receives gradient chunks, without the GIL. It keeps pointers
to the arrays that it is given, so the caller must keep them alive. Progress thread only, except for `Engine.submit`.
"""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

__all__ = ["Engine", "EngineReport"]


class EngineReport(Protocol):
    """What has happened to chunks since the last report. The byte counts are those of `Traffic`.

    Attributes:
        responses: the chunk and the payload size of each response to a `Engine.push`.
        not_finite: the submitted chunks with non-finite elements, and their count.
        is_complete: the submitted gradient holds its whole sum.
        summing: the begin and end time of each sum that this rank has computed.
    """

    responses: list[tuple[int, int]]
    not_finite: list[tuple[int, int]]
    is_complete: bool
    summing: list[tuple[float, float]]
    sent_bytes: int
    raw_bytes: int
    received_bytes: int
    summed_bytes: int


class Engine(Protocol):
    """What the two-hop exchange uses of the engine. `EngineRequests` uses the rest."""

    def set_slots(self, slots: list[Any], *, reads_ahead: int, is_sharded: bool) -> None:
        """Sum these `Slot`s of an aggregator from now on, without residuals. No gradient may be in flight."""

    def set_residual(self, number: int, residual: NDArray[Any] | None) -> None:
        """Give a slot the array that holds the residual of its response."""

    def set_tasks(self, tasks: list[Any]) -> None:
        """Push these `Task`s of a member from now on. No gradient may be in flight."""

    def push(self, number: int, payload: NDArray[np.uint8], into: NDArray[np.uint8]) -> None:
        """Push a task's payload, and receive the payload of its response."""

    def submit(self, stop: int) -> bool:
        """Replace the first ``stop`` tasks' gradients by their sums; ``stop`` must grow until the gradient is complete.

        Returns: False if the caller must wake the progress thread.
        """
