"""Pending MPI requests of a rank. One MPI call tests them all, because the cost is per call."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from mpi4py import MPI

__all__ = ["Requests"]


class _Batch:
    """The requests of `Requests.add_batch`.

    A closure that registers itself would be a reference cycle, and keep their buffers until a garbage collection.
    """

    def __init__(
        self,
        starts: Iterable[Callable[[], MPI.Request]],
        add: Callable[[MPI.Request, Callable[[MPI.Status], None]], None],
        then: Callable[[], None],
    ) -> None:
        self._waiting = deque(starts)
        self._add = add
        self._then = then
        self.num_left = len(self._waiting)

    def start_next(self) -> None:
        """Start one more request."""
        self._add(self._waiting.popleft()(), self._on_complete)

    def _on_complete(self, _: MPI.Status) -> None:
        self.num_left -= 1
        if self._waiting:
            self.start_next()
        elif self.num_left == 0:
            self._then()


class Requests:
    """The pending requests of one rank and their callbacks. Progress thread only."""

    def __init__(self) -> None:
        self._requests: list[MPI.Request] = []
        self._callbacks: list[Callable[[MPI.Status], None]] = []
        self._statuses: list[MPI.Status] = []

    def add(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        """Call ``then`` when the request completes."""
        self._requests.append(request)
        self._callbacks.append(then)

    def add_batch(
        self, starts: Iterable[Callable[[], MPI.Request]], then: Callable[[], None], *, max_inflight: int
    ) -> None:
        """Start one or more requests, ``max_inflight`` at a time, and call ``then`` when all have completed."""
        batch = _Batch(starts, self.add, then)
        for _ in range(min(max_inflight, batch.num_left)):
            batch.start_next()

    def poll(self) -> bool:
        """Run the callbacks of completed requests; return whether there were any."""
        # a call that reports nothing may itself receive a message, so test twice
        indices = MPI.Request.Testsome(self._requests, self._statuses) or MPI.Request.Testsome(
            self._requests, self._statuses
        )
        if not indices:
            return False
        done = [self._callbacks[index] for index in indices]
        for index in sorted(indices, reverse=True):
            del self._requests[index], self._callbacks[index]
        for then, status in zip(done, self._statuses, strict=False):
            then(status)
        return True

    def cancel(self, chosen: Callable[[Callable[[MPI.Status], None]], bool] = lambda then: True) -> None:
        """Cancel receives that no send will match: all of them, or those whose callback ``chosen`` selects."""
        for index in reversed(range(len(self._requests))):
            if chosen(self._callbacks[index]):
                request = self._requests.pop(index)
                del self._callbacks[index]
                request.Cancel()
                request.Wait()
