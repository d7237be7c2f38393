"""A worker's way through one epoch of a loader: what it asks for ahead, what came, and what its script has.

All workers step through the same batches. So who leaves an epoch early does what it has begun and says where it stands;
the coordinator sees whether the others of its group leave at the same place.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from hpcps.protocol.control import BatchAssignment

__all__ = ["Epoch"]

Work = TypeVar("Work")


@dataclass(slots=True, eq=False)
class Epoch(Generic[Work]):
    """One epoch; counts are of batches, each no larger than the one before it.

    Args:
        loader: index of the loader.
        number: of the epoch, from 0.
        trains: its batches are trained on.
        held: batches that loading processes take before they hand out the first.
    """

    loader: int
    number: int
    trains: bool = True
    held: int = 0
    asked: int = 0
    """Asked for."""
    ordered: int = 0
    """Orders that came, those of the end too."""
    given: int = 0
    """In the script's hands."""
    done: int = 0
    """Those that it is through with."""
    uses: int = 0
    """Gradients that the script had made when it got the newest."""
    left: bool = False
    """The script left its loop before the end."""
    used: bool = False
    """It had made a gradient of the newest batch by then."""
    looked: bool = False
    """It only looked at the first batch: the next epoch is this one again."""
    again: bool = False
    """It only looked at the first batch the last time, too."""
    news: list[BatchAssignment] = field(default_factory=list)
    """Orders that tell of new groups."""
    waited_s: float = 0.0
    """Seconds for which it waited for orders."""
    _parts: deque[tuple[BatchAssignment, Work]] = field(default_factory=deque)
    """Ordered, and not given yet."""

    def ask(self) -> int:
        """Ask for one more; returns its number."""
        self.asked += 1
        return self.asked - 1

    def take(self, order: BatchAssignment, *, waited_s: float) -> None:
        """An order has come."""
        self.ordered += 1
        if order.groups:
            self.news.append(order)
        self.waited_s += waited_s

    @property
    def waits(self) -> bool:
        """True while orders are still to come."""
        return self.ordered < self.asked

    def add(self, order: BatchAssignment, work: Work) -> None:
        """A batch is known: which samples it is, and what they cost."""
        self._parts.append((order, work))

    @property
    def has_samples(self) -> bool:
        """True if the next batch has any for this worker."""
        return self._parts[0][0].count > 0

    def skip(self) -> None:
        """The script does not see the next batch."""
        self.give()
        self.done += 1

    def give(self) -> tuple[BatchAssignment, Work]:
        """The script gets the next batch."""
        self.given += 1
        return self._parts.popleft()
