"""Weights a gradient by its staleness. The decay rules are in `hpcps.core.decay`.

Asynchronous groups are always a few versions apart, and with ``overlap`` every gradient is deliberately one version
stale. Only staleness beyond the usual amount is therefore penalized.

The caller applies the factor to the gradient (SGD) or to the update (Adam, which is invariant to gradient scale).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from hpcps.core.config import StalenessConfig
from hpcps.core.decay import DECAY_RULES
from hpcps.errors import ProtocolError

__all__ = ["StalenessDecision", "StalenessPolicy", "usual_staleness"]

MIN_FACTOR = 1e-30
"""Lower bound on the factor. It is nonzero in float32 too, so a window's total weight never vanishes."""


def usual_staleness(recent: Iterable[int], num_groups: int) -> int:
    """Return the median of a shard's recent staleness, but less than one push per group above the lower quartile.

    The order of arrival explains that much. Without the bound, late would be usual once half of the groups are late.
    """
    ordered = sorted(recent) or [0]
    last = len(ordered) - 1
    return min(ordered[last // 2], ordered[last // 4] + num_groups - 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class StalenessDecision:
    """Whether a push is accepted, and its factor: in (0, 1], or 0 if it is rejected for ``reason``."""

    accept: bool
    factor: float
    reason: str = ""


class StalenessPolicy:
    """Weight a push by its staleness: the server's version minus the version its gradient was computed on."""

    def __init__(self, config: StalenessConfig) -> None:
        self._config = config
        self._decay = DECAY_RULES[config.decay].factor

    def decide(self, staleness: int, *, usual: int = 0) -> StalenessDecision:
        """Accept or reject a push, and compute its factor.

        Args:
            staleness: the push's staleness in versions, 0 or more.
            usual: the usual staleness of pushes to this shard.

        Raises:
            ProtocolError: the staleness is negative, so the push refers to a version that does not exist yet.
        """
        if staleness < 0:
            raise ProtocolError(
                f"cannot weigh a push: got staleness {staleness}, need 0 or more; send the version that was pulled"
            )
        config = self._config
        over = 0 < config.cap < staleness
        if over and config.over_cap == "drop":
            return StalenessDecision(
                accept=False, factor=0.0, reason=f"staleness {staleness} is over the cap of {config.cap}"
            )
        late = max(0, staleness - usual)
        factor = max(self._decay(min(late, config.cap) if over else late, config.rate), MIN_FACTOR)
        return StalenessDecision(accept=True, factor=factor)
