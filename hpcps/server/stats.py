"""Cumulative counters of one server. Summed over all servers, every push is either applied or rejected."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from hpcps.core.events import ServerEvent
from hpcps.protocol.messages import PushHeader
from hpcps.server.arrivals import GroupCounts
from hpcps.telemetry.event_log import EventLog

__all__ = ["ServerStats"]

logger = logging.getLogger(__name__)

COST_BIAS = 0.05
"""Warn if the mean sample cost of applied gradients differs from that of pushed gradients by more than this fraction.
"""


@dataclass(slots=True, kw_only=True)
class ServerStats:
    """The counters. A forwarded push counts only on the server that holds its shard."""

    num_pushes: int = 0
    num_windows: int = 0
    num_refused: int = 0
    num_skipped: int = 0
    payload_bytes: int = 0
    raw_bytes: int = 0
    """Uncompressed size of the payloads."""
    pushed_weight: float = 0.0
    applied_weight: float = 0.0
    refused_weight: float = 0.0
    pushed_cost: float = 0.0
    """Sum of weight times sample cost over all pushes."""
    counted_weight: float = 0.0
    """Sum of the weights after staleness decay over all admitted pushes."""
    counted_cost: float = 0.0
    """The same sum, weighted by sample cost."""
    staleness_sum: int = 0
    staleness_max: int = 0
    queue_max: int = 0
    num_moves: int = 0
    """Shards that migrated to other servers."""
    moved_bytes: int = 0
    num_relayed: int = 0
    """Frames forwarded to their shard's new server."""
    num_admitted: int = 0
    num_missed: int = 0
    """Admitted pushes that missed the window of their own step."""
    pushes: Counter[int] = field(default_factory=Counter)
    """By shard."""
    working_s: float = 0.0
    """Wall time of the turns that had work. It includes waits for a CPU, because they slow the shards down too."""
    moving_s: float = 0.0
    """Time spent on migrations."""

    def count_push(self, header: PushHeader, *, raw_bytes: int, times: int = 1) -> None:
        """Count a received gradient; ``times=-1`` undoes that for one that is forwarded."""
        self.num_pushes += times
        self.pushes[header.key] += times
        self.pushed_weight += times * header.weight
        self.pushed_cost += times * header.weight * header.sample_cost
        self.payload_bytes += times * header.payload_bytes
        self.raw_bytes += times * raw_bytes

    @property
    def cost_bias(self) -> float:
        """Ratio of the mean sample cost applied to that pushed, minus 1; negative if costly samples are underweighted.

        It is 0 if all samples cost the same or nothing was applied.
        """
        if not (self.pushed_cost > 0 and self.counted_weight > 0):
            return 0.0
        return self.counted_cost / self.counted_weight * self.pushed_weight / self.pushed_cost - 1.0

    def count_applied(self, header: PushHeader, *, staleness: int, weight: float, late: bool = False) -> None:
        """Count an admitted gradient; ``weight`` is its weight after staleness decay."""
        self.num_admitted += 1
        self.num_missed += late
        self.counted_weight += weight
        self.counted_cost += weight * header.sample_cost
        self.staleness_sum += staleness
        self.staleness_max = max(self.staleness_max, staleness)
        self.applied_weight += header.weight

    def write(self, events: EventLog, *, counts: Mapping[tuple[int, int], GroupCounts]) -> None:
        """Write the counters as an event.

        Args:
            events: the event log.
            counts: outcomes of the pushes, by generation and group.
        """
        if abs(self.cost_bias) > COST_BIAS:
            logger.warning(
                "costly samples count %.1f %% %s than they should: slower batches arrive late; raise"
                " window.quorum_frac or set staleness.decay to none",
                100 * abs(self.cost_bias),
                "less" if self.cost_bias < 0 else "more",
            )
        groups = sorted(counts)
        events.write(
            ServerEvent(
                **{name: getattr(self, name) for name in ServerEvent.__struct_fields__ if hasattr(self, name)},
                staleness_mean=self.staleness_sum / max(1, self.num_admitted),
                groups=tuple(groups),
                num_used=tuple(counts[group].used for group in groups),
                num_decayed=tuple(counts[group].decayed for group in groups),
                num_dropped=tuple(counts[group].dropped for group in groups),
                num_late=tuple(counts[group].late for group in groups),
            )
        )
