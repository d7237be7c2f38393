"""Measures a worker's link use and memory for its reports to the coordinator.

This module makes no decisions and keeps only what the next report needs.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from hpcps.comm.channel import Channel
from hpcps.policy.memory import FitMemory, FitPaddedMemory, MemoryCap, PaddedPeak
from hpcps.transport.link import NO_USE
from hpcps.worker.padding import Widths

__all__ = ["MemoryMeter", "Observation", "Observer"]

logger = logging.getLogger(__name__)

MemoryMeter = Callable[[], tuple[int, int] | None]
"""Returns the peak bytes since the last call and the bytes available to this process, or None if not measured."""

NUM_SIZES = 4
"""The number of batch sizes whose peak memory is measured; after that, only a size above all earlier ones is."""

FIRST_REPEAT = 8
"""The first batch at which a known size is measured again: with loss scaling, the optimizer state appears late."""

NUM_PADDED_PEAKS = 32
"""Where shapes vary, the latest peaks that are fitted."""

CAP_RISE_FRAC = 0.1
"""Where shapes vary, a cap rises only by more than this, because each new cap makes the coordinator rebalance."""

FITS_FRAC = 0.8
"""After a batch runs out of memory, the local batch size is capped at this fraction of it."""

LINK_STEPS = 10
"""Steps between polls of the links, and between their reports."""


class Observation(NamedTuple):
    """The measurements since the last report; see ``StepReport``."""

    link_s: list[float]
    links: list[float]
    max_samples: int
    awaits_memory: bool


class Observer:
    """Measures one worker's links and memory.

    Args:
        channel: the worker's channel, which counts the busy time of its links.
        num_servers: the servers that it pushes to; 0 if the only server is in the same process.
    """

    def __init__(self, channel: Channel, *, num_servers: int) -> None:
        self._channel = channel
        self._pulled = [NO_USE] * num_servers
        self._busy_s = 0.0
        self._num_steps = 0
        self._links: list[float] = []
        self._meter: MemoryMeter | None = None
        self._num_failures: Callable[[], int] = lambda: 0
        self._failures = 0
        self._peaks: dict[int, int] = {}
        self._provisional: set[int] = set()
        """Sizes with one measurement. That batch may autotune, and holds the outputs of a batch of another size."""
        self._widths = Widths()
        self._width = 0.0
        self._even_size = 0
        self._padded_peaks: deque[PaddedPeak] = deque(maxlen=NUM_PADDED_PEAKS)
        self._measures = False
        self._expects_peaks: bool | None = None
        """Whether batches will give a cap; None until the meter has been tried."""
        self._num_batches = 0
        self._max_samples = self._below_failure = 0
        """The caps from the peaks and from an out-of-memory error; 0: none."""
        self._link_s: list[float] = []
        self.ran_out_of_memory = False
        """A batch since the last report did not fit."""

    def watch_memory(self, meter: MemoryMeter, num_failures: Callable[[], int] = lambda: 0) -> None:
        """Measure peak memory for new batch sizes, and ever more rarely for known ones.

        The meter's peak is reset only for those batches.

        Args:
            meter: measures the memory.
            num_failures: returns the number of out-of-memory errors so far.
        """
        self._meter = meter
        self._num_failures = num_failures
        self._expects_peaks = None

    def reset_peaks(self) -> None:
        """Measure the peak of each batch size again."""
        self._peaks = {}
        self._provisional = set()
        self._max_samples = 0
        self._padded_peaks.clear()

    def miss_batch(self, num_samples: int) -> None:
        """Record a batch without a gradient. If it ran out of memory, lower the cap on the local batch size."""
        before = self._failures
        self._failures = self._num_failures()
        if self._failures > before and num_samples > 1:
            self.ran_out_of_memory = True
            self._below_failure = int(FITS_FRAC * num_samples)
            logger.warning("%d samples do not fit in memory: at most %d from now on", num_samples, self._below_failure)

    def begin_batch(self, num_samples: int, *, alike: bool, width: float = 0.0, even_size: int = 0) -> None:
        """Start a batch.

        Args:
            num_samples: its size.
            alike: its memory follows from its size and width.
            width: its input elements per sample; 0: unknown, and assumed to be constant.
            even_size: with a width, the size that the batch would have without balancing.
        """
        self._width = width
        if width and self._expects_peaks is not False:
            self._widths.add(num_samples, width)
            self._even_size = even_size
        self._num_batches += 1
        self._measures = False
        if not alike:
            self._expects_peaks = False
        elif num_samples > 0 and self._meter is not None and self._is_due(num_samples):
            self._measures = self._expects_peaks = self._meter() is not None

    def end_compute(self, num_samples: int) -> None:
        """Record the batch's peak memory after backward, and update the cap on the local batch size."""
        seen = self._meter() if self._measures and self._meter is not None else None
        self._measures = False
        if seen is None:
            return
        peak_bytes, total_bytes = seen
        if self._width and peak_bytes:
            self._padded_peaks.append(PaddedPeak(num_samples, self._width, peak_bytes))
        if self._widths.vary and self._padded_peaks:
            self._fit_padded(total_bytes)
        else:
            self._fit_uniform(num_samples, peak_bytes, total_bytes=total_bytes)

    def end_step(self, num_batches: int) -> None:
        """End a step, and split its link time evenly over its batches."""
        if not self._pulled:
            return
        self._num_steps += 1
        servers = range(len(self._pulled))
        busy_s = sum(self._channel.link_use(server).busy_s for server in servers)
        self._link_s.append((busy_s - self._busy_s) / max(1, num_batches))
        self._busy_s = busy_s
        if self._num_steps % LINK_STEPS == 0:
            before, self._pulled = self._pulled, [self._channel.response_use(server) for server in servers]
            self._links = [
                (now.num_bytes - old.num_bytes) / (now.busy_s - old.busy_s) if now.busy_s > old.busy_s else 0.0
                for old, now in zip(before, self._pulled, strict=True)
            ]

    def take(self, *, has_stepped: bool = True) -> Observation:
        """Return the measurements since the last call. Peaks before the first step lack the optimizer state."""
        if self._expects_peaks is None:
            self._expects_peaks = self._meter is not None and self._meter() is not None
        measured = self._max_samples if has_stepped else 0
        cap = min(measured, self._below_failure) or measured or self._below_failure
        observation = Observation(
            link_s=self._link_s, links=self._links, max_samples=cap, awaits_memory=self._expects_peaks and not cap
        )
        self._link_s = []
        self._links = []
        self.ran_out_of_memory = False
        return observation

    def _fit_padded(self, total_bytes: int) -> None:
        cap = FitPaddedMemory().decide(
            self._padded_peaks, total_bytes, max_width=self._widths.bound(), even_size=self._even_size
        )
        if not self._max_samples <= cap.max_samples <= (1 + CAP_RISE_FRAC) * self._max_samples:
            self._set_cap(cap)

    def _fit_uniform(self, num_samples: int, peak_bytes: int, *, total_bytes: int) -> None:
        if num_samples not in self._peaks:
            self._provisional.add(num_samples)
        elif num_samples in self._provisional:
            self._provisional.remove(num_samples)
            self._peaks[num_samples] = min(peak_bytes, self._peaks[num_samples])
        if (rise := peak_bytes - self._peaks.setdefault(num_samples, peak_bytes)) > 0:  # for example, optimizer state
            self._peaks = {size: earlier + rise for size, earlier in self._peaks.items()}
        cap = FitMemory().decide(list(self._peaks.items()), total_bytes)
        self._expects_peaks = cap is not None
        if cap is None or (num_samples in self._provisional and 0 < self._max_samples < cap.max_samples):
            return
        self._set_cap(cap)

    def _set_cap(self, cap: MemoryCap) -> None:
        if cap.max_samples != self._max_samples:
            self._max_samples = cap.max_samples
            logger.info("at most %d samples fit in memory (%s)", cap.max_samples, cap.reason)

    def _is_due(self, num_samples: int) -> bool:
        """Whether a batch is measured: the first two of a new size, and batches 8, 16, 32 and so on.

        Where shapes vary: the first ones, any that is larger or wider than those measured, and every 32nd.
        """
        if self._widths.vary:
            peaks = self._padded_peaks
            is_widest = all(self._width > each.width for each in peaks)
            is_largest = all(num_samples * self._width > each.num_samples * each.width for each in peaks)
            return is_widest or is_largest or len(peaks) < NUM_PADDED_PEAKS or not self._num_batches % NUM_PADDED_PEAKS
        if num_samples in self._provisional:
            return True
        if self._num_batches >= FIRST_REPEAT and self._num_batches.bit_count() == 1:
            return True
        is_new = num_samples not in self._peaks
        return is_new and (len(self._peaks) < NUM_SIZES or num_samples > max(self._peaks))
