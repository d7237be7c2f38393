"""Gives the members of a group each other's counts of targets, before a backward pass that needs their total.

Only a member whose loss needs them asks, so this cannot be a collective: another member may have a simpler loss, or
skip the pass. A member answers "nothing" once it has passed the place of a question, so nobody waits for it in vain.
"""

from __future__ import annotations

from hpcps.protocol.control_base import ControlMessage, Natural
from hpcps.protocol.control_wire import encode_control
from hpcps.worker.client import WorkerClient

__all__ = ["CountExchange"]


class TermCounts(ControlMessage, frozen=True, kw_only=True):
    """Worker to a member of its group: its ``numbers`` at a `CountExchange` ``place``; none if it has passed that."""

    rank: Natural
    place: tuple[Natural, Natural, Natural]
    numbers: list[float]


class CountExchange:
    """One worker's part. Its *place* is the generation, the group's waits in it, and the passes since the last wait."""

    def __init__(self, client: WorkerClient) -> None:
        self._client = client
        self._latest = 0, 0, 0
        self._received: list[TermCounts] = []
        client.control.register(TermCounts, self._on_counts)

    def exchange(self, numbers: list[float]) -> list[list[float]]:
        """Return the numbers of all members that have some at this place, in their order, among them these."""
        client = self._client
        place = self._place
        others = [rank for rank in client.group.workers if rank != client.rank]
        for rank in others:
            self._send(rank, place, numbers)
        found = {client.rank: numbers}

        def take() -> bool:
            for each in self._received.copy():
                if each.place == place and each.rank not in found:
                    found[each.rank] = each.numbers
                    self._received.remove(each)
            return len(found) > len(others)

        client.control.wait("the other workers' counts of targets", until=take)
        return [found[rank] for rank in client.group.workers if found[rank]]

    def advance(self, *, waits: bool = False) -> None:
        """Move past a backward pass or a skipped batch; with ``waits``, to a reduction or a collective."""
        generation, num_waits, num_passes = self._place
        self._latest = (generation, num_waits + 1, 0) if waits else (generation, num_waits, num_passes + 1)
        if self._received:
            received, self._received = self._received, []
            for each in received:
                self._on_counts(each)

    @property
    def _place(self) -> tuple[int, int, int]:
        return max(self._latest, (self._client.grouping.generation, 0, 0))

    def _on_counts(self, message: TermCounts) -> None:
        if message.place >= self._place:
            self._received.append(message)
        elif message.numbers:
            self._send(message.rank, message.place, [])

    def _send(self, rank: int, place: tuple[int, int, int], numbers: list[float]) -> None:
        message = TermCounts(rank=self._client.rank, place=place, numbers=numbers)
        self._client.channel.send(rank, encode_control(message))
