"""Requests that wait, because their workers are too far ahead or their earlier requests still wait."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from hpcps.protocol.batch_messages import AssignmentRequest

__all__ = ["Backlog"]

FEW_WORKERS = 32
"""Up to this many waiting workers are all examined after every message."""


class Backlog:
    """The waiting requests by worker, and the workers for whom something has changed since they were examined."""

    def __init__(self) -> None:
        self._requests: dict[int, list[AssignmentRequest]] = {}
        self._woken: dict[int, None] = {}

    def add(self, request: AssignmentRequest) -> None:
        """Queue a request behind the earlier ones of its worker."""
        self._requests.setdefault(request.rank, []).append(request)
        self._woken[request.rank] = None

    @property
    def is_empty(self) -> bool:
        """True if no request waits."""
        return not self._requests

    def withdraw(self, request: AssignmentRequest) -> list[AssignmentRequest]:
        """Remove and return the waiting requests of the same worker, loader and epoch."""
        own = self._requests.pop(request.rank, [])
        name = (request.loader, request.epoch)
        if kept := [each for each in own if (each.loader, each.epoch) != name]:
            self._requests[request.rank] = kept
        return [each for each in own if (each.loader, each.epoch) == name]

    def wake(self, ranks: Iterable[int] | None = None) -> None:
        """Examine the requests of these workers in the next `serve`; None: those of all workers."""
        if self._requests:
            self._woken.update(dict.fromkeys(self._requests if ranks is None else ranks))

    def serve(self, respond: Callable[[AssignmentRequest], bool]) -> None:
        """Offer the requests of the woken workers to ``respond``, which returns False to keep one and may wake more."""
        self._wake_few()
        while self._woken:
            woken = self._woken
            self._woken = {}
            for rank in woken:
                own = self._requests.get(rank, [])
                kept = [request for request in own if not respond(request)]
                if not kept:
                    self._requests.pop(rank, None)
                elif len(kept) < len(own):
                    self._requests[rank] = kept
                    self._woken[rank] = None
                if len(kept) < len(own):
                    self._wake_few()

    def _wake_few(self) -> None:
        if len(self._requests) <= FEW_WORKERS:
            self.wake()
