"""Splits a global batch of padded samples by length and speed. All workers compute it alike, without communication.

A local batch costs its rows times its longest row. So the samples are sorted by length, and each worker takes a run of
them whose cost is in proportion to its speed. A bisection on the step time finds the runs. Only two orders of the
workers are tried, with the longest samples on the fastest or on the slowest one, and the cost is taken as linear in the
length.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

__all__ = ["LengthSplit"]

_NUM_BISECTIONS = 20
_MIN_GAIN_FRAC = 0.05
"""Workers of equal speed keep torchrun's batches unless a split shortens the step by this much."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LengthSplit:
    """The rules of the split for one loader.

    Args:
        multiple: the loader pads to multiples of it.
        known_elems: the most rows times padded length that a worker has run in one of torchrun's batches.
        caps: the most rows of each worker.
    """

    multiple: int
    known_elems: int
    caps: tuple[int, ...]

    def decide(
        self, lengths: Sequence[Sequence[int]], partition: Sequence[int], *, least: int
    ) -> list[list[int]] | None:
        """Return each worker's positions in the pooled batch; None if nothing fits, or equal workers gain nothing.

        A worker gets at most the rows that came with its longest one under torchrun, or else ``known_elems``.
        Both limits grow by the ratio of its size in the partition, which respects its memory, to the equal size.

        Args:
            lengths: the lengths of the samples in each of torchrun's batches.
            partition: local batch sizes in proportion to the workers' speeds.
            least: rows of every worker.
        """
        padded = [[-(-max(1, each) // self.multiple) * self.multiple for each in part] for part in lengths]
        pooled = [(each, max(len(part), self.known_elems // each)) for part in padded for each in part]
        if len(pooled) < least * len(partition):
            return None
        order = sorted(range(len(pooled)), key=lambda position: -pooled[position][0])
        speeds = [max(1, each) for each in partition]
        search = _Search([pooled[position] for position in order], speeds, self.caps, least)
        by_speed = sorted(range(len(partition)), key=lambda worker: -speeds[worker])
        found = [each for each in (search.shortest(by_speed), search.shortest(by_speed[::-1])) if each is not None]
        if not found:
            return None
        time, runs = min(found, key=lambda each: each[0])
        equal_time = max(len(part) * max(part, default=0) for part in padded) / speeds[0]
        if len(set(speeds)) == 1 and time > (1 - _MIN_GAIN_FRAC) * equal_time:
            return None
        return [sorted(order[runs[worker]]) for worker in range(len(partition))]


@dataclass(frozen=True, slots=True)
class _Search:
    """Runs of sorted samples. ``samples`` has the length of each, and the rows that fit with it at the equal size."""

    samples: Sequence[tuple[int, int]]
    speeds: Sequence[int]
    caps: Sequence[int]
    least: int

    def shortest(self, workers: Sequence[int]) -> tuple[float, dict[int, slice]] | None:
        """Return the least time and its runs if the workers take them in this order, from the longest sample on."""
        low = 0.0
        high = float(len(self.samples) * self.samples[0][0])
        best = self._runs(workers, high)
        if best is None:
            return None
        for _ in range(_NUM_BISECTIONS):
            middle = (low + high) / 2
            if (runs := self._runs(workers, middle)) is None:
                low = middle
            else:
                high = middle
                best = runs
        return high, best

    def _runs(self, workers: Sequence[int], time: float) -> dict[int, slice] | None:
        runs = {}
        start = 0
        total_speed = sum(self.speeds)
        for place, worker in enumerate(workers, 1):
            length, equal_rows = self.samples[start]
            speed = self.speeds[worker]
            room = max(equal_rows, equal_rows * speed * len(workers) // total_speed)
            spare = len(self.samples) - start - self.least * (len(workers) - place)
            num_rows = min(int(time * speed / length), room, self.caps[worker], spare)
            if num_rows < self.least:
                return None
            runs[worker] = slice(start, start + num_rows)
            start += num_rows
        return runs if start == len(self.samples) else None
