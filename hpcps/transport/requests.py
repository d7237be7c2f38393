"""All requests of a rank that are under way, looked at by one call of MPI: each call costs as much."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from mpi4py import MPI

__all__ = ["Requests"]


class Requests:
    """Requests of one rank. Communication thread only.

    Args:
        survives: the job goes on when a rank dies.
    """

    def __init__(self, *, survives: bool = False) -> None:
        self._survives = survives
        self._requests: list[MPI.Request] = []
        self._then: list[Callable[[MPI.Status], None]] = []
        self._statuses: list[MPI.Status] = []
        self._sends: list[tuple[MPI.Request, Callable[[MPI.Status], None]]] = []
        """Those that are looked at one by one."""

    def add(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        """Call a function once a request is done."""
        self._requests.append(request)
        self._then.append(then)

    @property
    def under_way(self) -> list[MPI.Request]:
        """All of them."""
        return [*self._requests, *(send for send, _ in self._sends)]

    def has_left(self, send: MPI.Request) -> bool:
        """True if a message is on its way, and its memory free."""
        if not self._survives:
            return bool(send.Test())
        # Open MPI ends the job for a send that fails after it was given back, as Test does
        status = MPI.Status()
        if not send.Get_status(status):
            return False
        if status.Get_error() != MPI.SUCCESS:
            raise MPI.Exception(status.Get_error())
        return bool(send.Test())

    def add_send(self, request: MPI.Request, then: Callable[[MPI.Status], None]) -> None:
        """The same for a message to another rank."""
        if self._survives:
            self._sends.append((request, then))
        else:
            self.add(request, then)

    def add_in_turn(
        self,
        starts: Iterable[Callable[[], MPI.Request]],
        then: Callable[[], None],
        *,
        at_once: int,
        are_sends: bool = False,
    ) -> None:
        """Start one request or more, few at a time, and call a function once all are done."""
        waiting = deque(starts)
        num_left = len(waiting)
        add = self.add_send if are_sends else self.add

        def one_less(_: MPI.Status) -> None:
            nonlocal num_left
            num_left -= 1
            if waiting:
                add(waiting.popleft()(), one_less)
            elif num_left == 0:
                then()

        for _ in range(min(at_once, num_left)):
            add(waiting.popleft()(), one_less)

    def look(self) -> bool:
        """Go on with what is done; True if anything was."""
        # the first call that finds nothing may be the one that takes it in
        places = MPI.Request.Testsome(self._requests, self._statuses) or MPI.Request.Testsome(
            self._requests, self._statuses
        )
        sent = self._look_at_sends() if self._sends else False
        if not places:
            return sent
        done = [self._then[place] for place in places]
        for place in sorted(places, reverse=True):
            del self._requests[place], self._then[place]
        for then, status in zip(done, self._statuses, strict=False):
            then(status)
        return True

    def _look_at_sends(self) -> bool:
        left = [pair for pair in self._sends if self.has_left(pair[0])]
        for pair in left:
            self._sends.remove(pair)
            pair[1](MPI.Status())
        return bool(left)

    def cancel(self, chosen: Callable[[Callable[[MPI.Status], None]], bool] = lambda then: True) -> None:
        """Take back receives of what nobody sends: all that are left, or those whose callback is chosen."""
        for place in reversed(range(len(self._requests))):
            if chosen(self._then[place]):
                request = self._requests.pop(place)
                del self._then[place]
                request.Cancel()
                request.Wait()
