"""A group's part of the global batches behind one gradient."""

from __future__ import annotations

from dataclasses import dataclass, replace

__all__ = ["BatchShare"]


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchShare:
    """A group's part of one global batch, or of several that a step accumulates.

    Args:
        frac: the group's fraction of their samples.
        num_samples: the samples of all groups. Outside a loader, each worker counts as one.
        generation: the grouping that ``frac`` refers to.
    """

    frac: float = 1.0
    num_samples: int = 0
    generation: int = 0

    def followed_by(self, later: BatchShare) -> BatchShare:
        """Return the share of both. After a regrouping the new group's fraction applies, unless it is 0."""
        total = self.num_samples + later.num_samples
        is_outdated = self.generation != later.generation and later.frac > 0
        earlier_part = 0.0 if is_outdated else self.num_samples / max(1, total)
        return replace(later, frac=later.frac + (self.frac - later.frac) * earlier_part, num_samples=total)
