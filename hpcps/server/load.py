"""Measures a server's throughput at startup and counts its load while it runs.

The hot path only updates counters; `LoadMeter.report` turns them into a message once per interval. The coordinator
evaluates the reports (`hpcps.coordinator.router`, `hpcps.policy.rebalance`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass

import numpy as np

from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.core.host_memory import free_memory
from hpcps.core.units import MiB
from hpcps.protocol.control import ServerLoad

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
    """The load counters of one server between two reports.

    Busy time is the wall time spent on incoming messages. It includes waiting for a shared or throttled CPU and for the
    progress thread, because both slow the shards down. It excludes shard migration.

    Args:
        server: index of the server.
        interval_steps: versions of its newest shard between two reports, at least 1.
        memory: returns the free bytes, 0 if unknown.
        clock: monotonic seconds.
        cpu_clock: CPU seconds of this process.
    """

    server: int
    _: KW_ONLY
    interval_steps: int
    memory: Callable[[], int] = free_memory
    clock: Callable[[], float] = time.monotonic
    cpu_clock: Callable[[], float] = time.process_time

    def __post_init__(self) -> None:
        self._version = -1
        self._iteration_began_s = 0.0
        self._clear()

    def _clear(self) -> None:
        self._began_s = self.clock()
        self._cpu_began_s = self.cpu_clock()
        self._busy_s = self._excluded_s = 0.0
        self._raw_bytes = self._queue = 0
        self._pushes: dict[int, int] = {}
        self._num_pushes = self._num_late = self._staleness_sum = 0

    # --- called by the server loop ---------------------------------------------------------------------

    def iteration_began(self) -> None:
        """Start timing an iteration of the server loop."""
        self._iteration_began_s = self.clock()
        self._excluded_s = 0.0

    def iteration_ended(self, *, worked: bool) -> None:
        """End the iteration; it counts as busy only if it found work."""
        if worked:
            self._busy_s += max(0.0, self.clock() - self._iteration_began_s - self._excluded_s)

    def exclude(self, seconds: float) -> None:
        """Exclude time of this iteration that was not spent on gradients."""
        self._excluded_s += seconds

    def queued(self, num_frames: int) -> None:
        """Record the number of frames that an iteration found waiting."""
        self._queue = max(self._queue, num_frames)

    def arrived(self, key: int, raw_bytes: int, *, times: int = 1) -> None:
        """Record a push and its uncompressed size; ``times=-1`` undoes that for a push forwarded to another server."""
        self._raw_bytes += times * raw_bytes
        self._pushes[key] = self._pushes.get(key, 0) + times

    def admitted(self, *, staleness: int, late: bool) -> None:
        """Record a push that was admitted to a window.

        Args:
            staleness: versions between the gradient's parameters and the shard's.
            late: the push missed the window of its own step.
        """
        self._num_pushes += 1
        self._num_late += late
        self._staleness_sum += staleness

    # --- reporting -------------------------------------------------------------------------------------

    def report(self, version: int, keys: Iterable[int]) -> ServerLoad | None:
        """Return the load since the last report if an interval is complete, else None.

        The first interval starts at the first version that the server has, and again after it had no shards.

        Args:
            version: newest version of any of its shards; -1 if it has none.
            keys: the shards that it holds.
        """
        if version < 0 or self._version < 0:
            if version != self._version:
                self._version = version
                self._clear()
            return None
        self._version = min(self._version, version)  # the newest shard may have migrated
        if version < self._version + self.interval_steps:
            return None
        held = sorted(keys)
        load = ServerLoad(
            server=self.server,
            version=version,
            seconds=self.clock() - self._began_s,
            busy_s=self._busy_s,
            cpu_s=self.cpu_clock() - self._cpu_began_s,
            raw_bytes=max(0, self._raw_bytes),
            keys=held,
            pushes=[max(0, self._pushes.get(key, 0)) for key in held],
            queue=self._queue,
            memory_bytes=self.memory(),
            num_pushes=self._num_pushes,
            num_late=self._num_late,
            staleness=self._staleness_sum / max(1, self._num_pushes),
        )
        self._version = version
        self._clear()
        return load
