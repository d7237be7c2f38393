"""Splits a local batch into micro-batches, and finds the micro-batch size that fits in a device's memory.

A fast worker's local batch may not fit in its memory, so it accumulates the gradients of several micro-batches. The
search does not probe for an out-of-memory error: it starts at one sample, and extrapolates each step's peak memory to
the next size. It ends after `NUM_MEASURED` steps, so it does not see later samples that need more memory.
"""

from __future__ import annotations

import itertools

from hpcps.policy.memory import RESERVE_FRAC

__all__ = ["MicroBatchSearch", "cut_micro_batches"]

NUM_MEASURED = 8
"""Steps whose memory is measured. The size is fixed afterwards."""


def cut_micro_batches(count: int, size: int, *, min_size: int = 1) -> list[slice]:
    """Split ``count`` samples into micro-batches of at most ``size``.

    The remainder comes first, so that the exchange overlaps a full backward pass. If it is below ``min_size``, it takes
    samples from the next micro-batch, provided that this one can spare them.
    """
    full, rest = divmod(count, size)
    sizes = [rest] * bool(rest) + [size] * full
    if full and 0 < rest < min_size <= size - (min_size - rest):
        sizes[:2] = min_size, size - (min_size - rest)
    return [slice(*bounds) for bounds in itertools.pairwise(itertools.accumulate(sizes, initial=0))]


class MicroBatchSearch:
    """Grows a micro-batch size from 1 in powers of two, never beyond the measured headroom.

    All memory that a micro-batch adds is attributed to its samples, which overestimates what a larger one needs.

    Attributes:
        size: the micro-batch size for the next steps.
    """

    def __init__(self) -> None:
        self.size = 1
        self._num_measured = 0
        self._peaks: dict[int, int] = {}
        """By micro-batch size, the most bytes that one has added."""

    @property
    def is_done(self) -> bool:
        """Whether the size is final."""
        return self._num_measured >= NUM_MEASURED

    def decide(self, *, ran: int, local_batch: int, resident_bytes: int, peak_bytes: int, total_bytes: int) -> int:
        """Record the memory of a step's micro-batches, and return the next size.

        Args:
            ran: samples of the largest of them.
            local_batch: samples of all of them; the size does not grow beyond that.
            resident_bytes: memory in use before them: parameters, optimizer state and gradient buffers.
            peak_bytes: the most that was in use during them.
            total_bytes: available to the process.
        """
        self._num_measured += 1
        self._peaks[ran] = max(self._peaks.get(ran, 1), peak_bytes - resident_bytes)
        largest = max(self._peaks)
        room_bytes = (1 - RESERVE_FRAC) * total_bytes - resident_bytes
        fitting = int(room_bytes * largest / max(self._peaks.values()))
        self.size = 1 << max(1, min(fitting, max(self.size, local_batch))).bit_length() - 1
        return self.size
