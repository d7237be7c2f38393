"""Finds the moments at which all workers stand still, so that their groups can merge.

A script does not say when it will need the merged model, and often only its first rank reads the model. Between two
steps a worker therefore *pauses* where it reads the model, calls a collective or ends. If all pause at one point and
one of them reads the model, they merge. Once any worker has passed that point, readers continue without a merge.

Groups have their own weights and gradients, so a loop that ends by those ends at different steps. A worker at a
collective or at its end stays paused until the others stop too. If they need it for a collective first, the job fails.
"""

from __future__ import annotations

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import Pause, PauseEnd

__all__ = ["Pauses"]


class Pauses:
    """The paused workers of a job with ``num_workers`` workers."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._passed: tuple[int, list[int]] = (-1, [])
        self._waiting: dict[int, Pause] = {}
        self._overtaken: set[int] = set()
        self._latest: dict[int, Pause] = {}
        self._entered: dict[int, Pause] = {}
        """The first worker in each collective that some have yet to call, by its number."""

    @property
    def has_stopped_workers(self) -> bool:
        """Whether some workers have left their loop while others train on."""
        return bool(self._overtaken)

    def on_pause(self, message: Pause) -> list[tuple[int, PauseEnd]]:
        """Return the responses to the workers that may continue now, or that the others have overtaken.

        Raises:
            DataError: workers that have left their loops at different steps cannot continue together.
        """
        self._note(message)
        if message.waits:
            self._waiting[message.rank] = message
        else:
            self._passed = max(self._passed, (message.step, message.place))
        responses = []
        for each in [message] if message.waits else list(self._waiting.values()):
            is_passed = (each.step, each.place) <= self._passed
            if each.num_calls in self._entered if each.call else is_passed:
                self._overtaken.discard(each.rank)
                responses.append((self._waiting.pop(each.rank).rank, PauseEnd(merges=False)))
            elif (each.step, each.place[:2]) < (self._passed[0], self._passed[1][:2]):
                if each.rank not in self._overtaken:
                    responses.append((each.rank, PauseEnd(merges=False, is_overtaken=True)))
                self._overtaken.add(each.rank)
        return responses + self._end_if_complete()

    def _note(self, message: Pause) -> None:
        self._latest[message.rank] = message
        if message.num_calls in self._entered:
            _check_alike(self._entered[message.num_calls], message)
        elif message.call and not message.waits:
            for each in self._latest.values():
                if each.num_calls == message.num_calls:
                    _check_alike(message, each)
            if len(self._latest) == self._num_workers:
                least = min(each.num_calls for each in self._latest.values())
                self._entered = {number: each for number, each in self._entered.items() if number >= least}
            self._entered[message.num_calls] = message

    def _end_if_complete(self) -> list[tuple[int, PauseEnd]]:
        if len(self._waiting) < self._num_workers:
            return []
        waiting = list(self._waiting.values())
        self._waiting = {}
        self._overtaken.clear()
        last = max(each.step for each in waiting)
        behind = [each for each in waiting if each.step < last]
        if not behind:
            response = PauseEnd(merges=any(each.wants_merge for each in waiting))
        elif all(each.call for each in behind):
            for each in waiting:
                if each.call and each.call != behind[0].call:
                    _check_alike(behind[0], each)
            self._latest.clear()
            response = PauseEnd(merges=True, steps=sorted({each.step for each in waiting}))
        else:
            response = PauseEnd(merges=False)
        return [(each.rank, response) for each in waiting]


def _check_alike(entered: Pause, other: Pause) -> None:
    """Compare a worker that is inside a collective with one for which that is the next."""
    differs = (other.step, other.call) != (entered.step, entered.call) if other.call else other.step > entered.step
    if differs and (entered.site or other.site):
        entered, other = (entered, other) if entered.site else (other, entered)
        raise DataError(
            f"cannot continue with local steps: {_describe(entered)}, but {_describe(other)}. Each group has its own"
            " weights and gradients, so a condition on them, such as one that ends the loop, holds at different steps;"
            " all_reduce the condition, or pass --sync-mode sync"
        )


def _describe(message: Pause) -> str:
    action = f"has reached {message.call} at {message.site}" if message.site else "trains on"
    return f"rank {message.rank} {action} after step {message.step}"
