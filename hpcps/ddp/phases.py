"""The phases of a DDP script's training loop, and the events that lead from one to the next."""

from __future__ import annotations

import enum

__all__ = ["Event", "Phase"]


class Event(enum.Enum):
    """What a script does."""

    BATCH_BEGINS = enum.auto()
    """A training forward pass has a new batch, or is the first since a backward pass."""
    LOSS_IS_READ = enum.auto()
    BACKWARD_ENDS = enum.auto()
    JOB_CLOSES = enum.auto()


class Phase(enum.Enum):
    """Where a script is in its loop."""

    BETWEEN_BATCHES = enum.auto()
    FORWARD = enum.auto()
    """A batch is open: further forward passes belong to it, and its loss has no weight yet."""
    BACKWARD = enum.auto()
    """The loss of the open batch has its weight."""
    REPEATED_BACKWARD = enum.auto()
    """A further loss on a retained graph has its weight."""
    CLOSED = enum.auto()

    @property
    def has_open_batch(self) -> bool:
        """Whether a forward pass continues the current batch."""
        return self in (Phase.FORWARD, Phase.BACKWARD)

    @property
    def is_weighted(self) -> bool:
        """Whether the gradients that arrive now have their weight."""
        return self in (Phase.BACKWARD, Phase.REPEATED_BACKWARD)

    def after(self, event: Event) -> Phase:
        """Return the next phase. Every event is legal: a script may drop a batch or a loss at any point."""
        if self is Phase.CLOSED or event is Event.JOB_CLOSES:
            return Phase.CLOSED
        if event is Event.LOSS_IS_READ:
            return Phase.BACKWARD if self.has_open_batch else Phase.REPEATED_BACKWARD
        return Phase.FORWARD if event is Event.BATCH_BEGINS else Phase.BETWEEN_BATCHES
