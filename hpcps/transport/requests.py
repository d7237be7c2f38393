"""Pending MPI requests of a rank. One MPI call tests them all, because the cost is per call."""

from __future__ import annotations

from collections.abc import Callable

from mpi4py import MPI

__all__ = ["Requests"]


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

    def poll(self) -> bool:
        """Run the callbacks of completed requests; return whether there were any."""
        indices = MPI.Request.Testsome(self._requests, self._statuses)
        if not indices:
            # That call may have received a message after it had looked at the requests, and no wakeup would follow. So
            # may a second one, unless a request is already complete: Open MPI then only looks.
            complete = MPI.COMM_SELF.Irecv(None, MPI.PROC_NULL)
            found = MPI.Request.Testsome([*self._requests, complete], self._statuses) or ()
            indices = [index for index in found if index < len(self._requests)]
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
