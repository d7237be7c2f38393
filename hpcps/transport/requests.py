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
    """The pending requests of one rank and their callbacks. Progress thread only.

    Args:
        fault_tolerant: the job continues when a rank dies.
    """

    def __init__(self, *, fault_tolerant: bool = False) -> None:
        self._fault_tolerant = fault_tolerant
        self._requests: list[MPI.Request] = []
        self._callbacks: list[Callable[[MPI.Status], None]] = []
        self._statuses: list[MPI.Status] = []
        self._sends: list[tuple[MPI.Request, Callable[[MPI.Status], None]]] = []
        """Sends that are tested individually, in fault-tolerant mode."""

    def add(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        """Call ``then`` when the request completes."""
        self._requests.append(request)
        self._callbacks.append(then)

    @property
    def pending(self) -> list[MPI.Request]:
        """All pending requests."""
        return [*self._requests, *(send for send, _ in self._sends)]

    def buffer_owner(self) -> object:
        """Return an object that keeps alive all memory that MPI may still use."""
        return self.pending

    def test_send(self, send: MPI.Request) -> bool:
        """Return whether a send has completed, so that its buffer may be reused."""
        if not self._fault_tolerant:
            return bool(send.Test())
        # Open MPI aborts the job if a send fails after its request was freed, which Test does
        status = MPI.Status()
        if not send.Get_status(status):
            return False
        if status.Get_error() != MPI.SUCCESS:
            raise MPI.Exception(status.Get_error())
        return bool(send.Test())

    def add_send(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        """Like `add`, for a send to another rank."""
        if self._fault_tolerant:
            self._sends.append((request, then))
        else:
            self.add(request, then)

    def add_batch(
        self,
        starts: Iterable[Callable[[], MPI.Request]],
        then: Callable[[], None],
        *,
        max_inflight: int,
        are_sends: bool = False,
    ) -> None:
        """Start one or more requests, ``max_inflight`` at a time, and call ``then`` when all have completed."""
        batch = _Batch(starts, self.add_send if are_sends else self.add, then)
        for _ in range(min(max_inflight, batch.num_left)):
            batch.start_next()

    def poll(self) -> bool:
        """Run the callbacks of completed requests; return whether there were any."""
        # a call that reports nothing may itself receive a message, so test twice
        indices = MPI.Request.Testsome(self._requests, self._statuses) or MPI.Request.Testsome(
            self._requests, self._statuses
        )
        sent = self._poll_sends() if self._sends else False
        if not indices:
            return sent
        done = [self._callbacks[index] for index in indices]
        for index in sorted(indices, reverse=True):
            del self._requests[index], self._callbacks[index]
        for then, status in zip(done, self._statuses, strict=False):
            then(status)
        return True

    def _poll_sends(self) -> bool:
        completed = [pair for pair in self._sends if self.test_send(pair[0])]
        for pair in completed:
            self._sends.remove(pair)
            pair[1](MPI.Status())
        return bool(completed)

    def cancel(self, chosen: Callable[[Callable[[MPI.Status], None]], bool] = lambda then: True) -> None:
        """Cancel receives that no send will match: all of them, or those whose callback ``chosen`` selects."""
        for index in reversed(range(len(self._requests))):
            if chosen(self._callbacks[index]):
                request = self._requests.pop(index)
                del self._callbacks[index]
                request.Cancel()
                request.Wait()
