"""Chooses the gradient path from rates measured at startup. MPI's native path is preferred, as vendors tune it."""

from __future__ import annotations

from hpcps.core.events import PATH_NAMES

__all__ = ["choose_path"]

MARGIN_FRAC = 0.05
"""The alternative must be faster by more than this."""
MAX_BLOCKED_FRAC = 0.25
"""Largest fraction of a trial for which a path may block the progress thread, which has other traffic to move."""


def choose_path(rates: dict[str, float], *, blocked_frac: float = 0.0) -> tuple[str, str]:
    """Return the name of the chosen path and the reason.

    Args:
        rates: bytes per second by name: first the preferred path, then its alternative.
        blocked_frac: fraction of the time that the preferred path blocked the progress thread.
    """
    (preferred, own), (other, theirs) = rates.items()
    if theirs > (1 + MARGIN_FRAC) * own:
        return other, f"{theirs / own - 1:.0%} faster than {PATH_NAMES[preferred]}"
    if blocked_frac > MAX_BLOCKED_FRAC:
        return other, f"the progress thread blocks in {PATH_NAMES[preferred]} {min(1.0, blocked_frac):.0%} of the time"
    how = "faster" if own >= theirs else f"at most {MARGIN_FRAC:.0%} slower"
    return preferred, f"{how} than {PATH_NAMES[other]}"
