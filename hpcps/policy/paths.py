"""Which path gradients take, by rates measured at the start: MPI's own is preferred, as vendors tune it."""

from __future__ import annotations

__all__ = ["choose_path"]

MARGIN_FRAC = 0.05
"""The alternative must be faster by more than this."""
MOST_BLOCKED_FRAC = 0.25
"""Of the time of a trial, for which a path may block the progress thread: that has other traffic to move."""


def choose_path(rates: dict[str, float], *, blocked_frac: float = 0.0) -> tuple[str, str]:
    """The name of a path, and the reason.

    Args:
        rates: bytes a second of the preferred path and then of its alternative, by name.
        blocked_frac: of the preferred one.
    """
    (preferred, own), (other, theirs) = rates.items()
    if theirs > (1 + MARGIN_FRAC) * own:
        return other, f"{theirs / own - 1:.0%} faster"
    if blocked_frac > MOST_BLOCKED_FRAC:
        return other, f"{preferred} blocks the progress thread for {min(1.0, blocked_frac):.0%} of the time"
    return preferred, "faster" if own >= theirs else f"within {MARGIN_FRAC:.0%} of {other}"
