"""Cumulative counters of one server. Summed over all servers, every push is either applied or rejected."""

from __future__ import annotations

import copy
import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.core.events import LoadEvent, ServerEvent
from hpcps.core.host_memory import free_memory
from hpcps.core.units import MiB
from hpcps.protocol.control import ServerLoad
from hpcps.protocol.messages import PushHeader
from hpcps.server.arrivals import GroupCounts
from hpcps.telemetry.event_log import EventLog

__all__ = ["LoadMeter", "ServerStats", "measure_throughput"]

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


# --- throughput and load -----------------------------------------------------------------------------
# Measures a server's throughput at startup and reports its load while it runs.
#
# The hot path only updates `ServerStats`; `LoadMeter` turns its growth into messages and events. The coordinator
# evaluates the reports (`hpcps.coordinator.router`, `hpcps.policy.rebalance`).


_TRIAL_ELEMS = 4 * MiB // 4
"""Size of the benchmark shard: the default shard size, which with its sum exceeds most caches."""
_TRIAL_S = 0.03
"""Time limit of the benchmark; a pass that has started runs to its end."""
_MAX_PASSES = 12


def measure_throughput(emulated_bytes_per_s: float = 0.0) -> float:
    """Return the server's throughput in float32 gradient bytes per second, for decoding, summing and updating.

    The fastest of a few passes counts, after one warm-up pass: other processes starting on the host can only slow a
    pass down, and `LoadMeter` detects a lasting slowdown. Takes less than 50 ms on an idle core.

    Args:
        emulated_bytes_per_s: the throughput of an emulated server, which is returned unchanged; 0 to measure.
    """
    if emulated_bytes_per_s > 0:
        return emulated_bytes_per_s
    gradient, total, values = (np.ones(_TRIAL_ELEMS, np.float32) for _ in range(3))
    payload = gradient.view(np.uint8)
    passes: list[float] = []
    end_s = time.perf_counter() + _TRIAL_S
    while len(passes) < 2 or (len(passes) < _MAX_PASSES and time.perf_counter() < end_s):
        began_s = time.perf_counter()
        dispatch.decode_accumulate(total, [payload], [int(Codec.NONE)], [0.5], assign=True)
        dispatch.decode_accumulate(values, [total.view(np.uint8)], [int(Codec.NONE)], [-1e-3])
        passes.append(time.perf_counter() - began_s)
    return gradient.nbytes / min(passes[1:])


class _Reading(NamedTuple):
    """The counters at the start of an interval."""

    stats: ServerStats
    wall_s: float
    cpu_s: float


@dataclass(eq=False, repr=False)
class LoadMeter:
    """Measures the load of one server.

    Routing compares equal amounts of work, so its intervals are in versions. The event log needs samples even if
    versions are rare, so its intervals are in seconds.

    Args:
        server: index of the server.
        stats: its counters.
        memory: returns the free bytes, 0 if unknown.
        clock: monotonic seconds.
        cpu_clock: CPU seconds of this process.

    Attributes:
        queue: the most frames that a turn has found waiting since the last sample.
    """

    server: int
    stats: ServerStats
    _: KW_ONLY
    memory: Callable[[], int] = free_memory
    clock: Callable[[], float] = time.monotonic
    cpu_clock: Callable[[], float] = time.process_time

    def __post_init__(self) -> None:
        self.queue = 0
        self._version = -1
        self._reported = self._read()
        self._sampled: _Reading | None = None

    def report(self, version: int, keys: Iterable[int], *, interval_steps: int) -> ServerLoad | None:
        """Return the load since the last report if an interval is complete, else None.

        The first interval starts at the first version that the server has, and again after it had no shards.

        Args:
            version: newest version of any of its shards; -1 if it has none.
            keys: the shards that it holds.
            interval_steps: versions between two reports.
        """
        if version < 0 or self._version < 0:
            if version != self._version:
                self._version, self._reported = version, self._read()
            return None
        self._version = min(self._version, version)  # the newest shard may have migrated
        if version < self._version + interval_steps:
            return None
        then = self._reported
        self._version, self._reported = version, self._read()
        held = sorted(keys)
        pushes = [max(0, self.stats.pushes[key] - then.stats.pushes[key]) for key in held]
        return ServerLoad(version=version, keys=held, pushes=pushes, memory_bytes=self.memory(), **self._since(then))

    def sample(self, version: int, *, interval_s: float) -> LoadEvent | None:
        """Return the load since the last sample if that is ``interval_s`` old, else None. The first call starts."""
        then = self._sampled
        if then is not None and self.clock() < then.wall_s + interval_s:
            return None
        self._sampled = self._read()
        queue, self.queue = self.queue, 0
        if then is None:
            return None
        return LoadEvent(
            version=max(0, version),  # a server without shards may hold table rows
            cpu_s=self.cpu_clock() - then.cpu_s,
            queue=queue,
            num_pushes=self.stats.num_admitted - then.stats.num_admitted,
            num_late=self.stats.num_missed - then.stats.num_missed,
            **self._since(then),
        )

    def _read(self) -> _Reading:
        return _Reading(copy.deepcopy(self.stats), self.clock(), self.cpu_clock())

    def _since(self, reading: _Reading) -> dict[str, Any]:
        """The fields that reports and samples share."""
        now, then = self.stats, reading.stats
        return {
            "server": self.server,
            "seconds": self.clock() - reading.wall_s,
            "busy_s": max(0.0, now.working_s - then.working_s - (now.moving_s - then.moving_s)),
            "raw_bytes": max(0, now.raw_bytes - then.raw_bytes),  # a forwarded push may have come in an earlier one
            "staleness": (now.staleness_sum - then.staleness_sum) / max(1, now.num_admitted - then.num_admitted),
        }
