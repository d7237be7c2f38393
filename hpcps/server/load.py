"""Measures a server's throughput at startup and reports its load while it runs.

The hot path only updates `ServerStats`; `LoadMeter.report` turns its growth into a message. The coordinator
evaluates the reports (`hpcps.coordinator.router`, `hpcps.policy.rebalance`).
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.core.host_memory import free_memory
from hpcps.core.units import MiB
from hpcps.protocol.control import ServerLoad
from hpcps.server.stats import ServerStats

__all__ = ["LoadMeter", "measure_throughput"]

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


@dataclass(eq=False, repr=False)
class LoadMeter:
    """Reports the load of one server between two versions.

    Args:
        server: index of the server.
        stats: its counters.
        interval_steps: versions of its newest shard between two reports.
        interval_s: the least time between two reports.
        memory: returns the free bytes, 0 if unknown.
        clock: monotonic seconds.
        cpu_clock: CPU seconds of this process.

    Attributes:
        queue: the most frames that a turn of this interval has found waiting.
    """

    server: int
    stats: ServerStats
    _: KW_ONLY
    interval_steps: int = 0
    interval_s: float = 0.0
    memory: Callable[[], int] = free_memory
    clock: Callable[[], float] = time.monotonic
    cpu_clock: Callable[[], float] = time.process_time

    def __post_init__(self) -> None:
        self._begin(-1)

    def _begin(self, version: int) -> None:
        self._version = version
        self._began = copy.deepcopy(self.stats), self.clock(), self.cpu_clock()
        self.queue = 0

    def report(self, version: int, keys: Iterable[int]) -> ServerLoad | None:
        """Return the load since the last report if an interval is complete, else None.

        The first interval starts at the first version that the server has, and again after it had no shards.

        Args:
            version: newest version of any of its shards; -1 if it has none.
            keys: the shards that it holds.
        """
        if version < 0 or self._version < 0:
            if version != self._version:
                self._begin(version)
            return None
        self._version = min(self._version, version)  # the newest shard may have migrated
        then, began_s, began_cpu_s = self._began
        if version < self._version + self.interval_steps or self.clock() < began_s + self.interval_s:
            return None
        now = self.stats
        held = sorted(keys)
        load = ServerLoad(
            server=self.server,
            version=version,
            seconds=self.clock() - began_s,
            busy_s=max(0.0, now.working_s - then.working_s - (now.moving_s - then.moving_s)),
            cpu_s=self.cpu_clock() - began_cpu_s,
            # a forwarded push may have arrived in an earlier interval
            raw_bytes=max(0, now.raw_bytes - then.raw_bytes),
            keys=held,
            pushes=[max(0, now.pushes[key] - then.pushes[key]) for key in held],
            queue=self.queue,
            memory_bytes=self.memory(),
            num_pushes=now.num_admitted - then.num_admitted,
            num_late=now.num_missed - then.num_missed,
            staleness=(now.staleness_sum - then.staleness_sum) / max(1, now.num_admitted - then.num_admitted),
        )
        self._begin(version)
        return load
