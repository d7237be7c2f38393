"""Partitions embedding rows over the servers in proportion to their throughput.

Ids are hashed into a fixed space, of which each server owns a contiguous range. A server's load is therefore
proportional to the length of its range, whichever ids are frequent.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.config import RoutingConfig
from hpcps.core.units import format_seconds

__all__ = ["PartitionRows", "RowPartition", "RowLoadSample", "initial_partition"]

_HASH_SIZE = 1 << 16
_HASH_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_SHIFT = np.uint64(48)
_SIMILAR_RATIO = 1.25
"""Servers whose rates differ by less than this ratio get equal ranges: one short measurement is no more precise."""
_NUM_SAMPLES = 3
"""Consecutive load samples that must all show an imbalance."""
_BUSY_FRAC = 0.05
"""A server that spends less than this fraction of a step on rows is no bottleneck."""
_MIN_GAIN_FRAC = 0.2
_MOVE_COST = 16


class RowPartition:
    """A split of the hash space into one range per server.

    Args:
        ends: the end of each server's range; the last one is the size of the hash space.
    """

    def __init__(self, ends: Sequence[int]) -> None:
        self.ends = tuple(ends)
        self._owners = np.repeat(np.arange(len(ends)), np.diff((0, *ends)))

    def owners(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.intp]:
        """The index of the server that owns each id."""
        hashes = ids.astype(np.uint64) * _HASH_MULTIPLIER >> _SHIFT
        owners: npt.NDArray[np.intp] = self._owners[hashes.astype(np.intp)]
        return owners

    @property
    def fractions(self) -> list[float]:
        """Each server's fraction of the hash space."""
        return [(end - begin) / _HASH_SIZE for begin, end in itertools.pairwise((0, *self.ends))]


@dataclass(frozen=True, slots=True, kw_only=True)
class RowLoadSample:
    """The servers' embedding load over several steps.

    Args:
        step_s: seconds per step.
        busy_s: seconds per step that each server spent on rows.
        num_rows: rows per step that each server looked up or updated.
        num_stored: rows stored on all servers together.
    """

    step_s: float
    busy_s: tuple[float, ...]
    num_rows: tuple[float, ...]
    num_stored: int


class PartitionRows:
    """Proposes a new partition once the migration is certain to pay off.

    Ranges should be proportional to the servers' throughput. In each of the last three load samples, the slowest server
    must be busy for at least 5% of a step, and the new partition must cut that time by ``min_gain_frac`` and by at
    least 20%, because samples are noisy. The saving over ``horizon_steps`` must exceed the cost of the migration,
    which is estimated at 16 times the time to serve the migrating rows.

    Args:
        config: the gain that a migration must bring.
    """

    num_samples = _NUM_SAMPLES
    """Load samples that a decision needs."""

    def __init__(self, config: RoutingConfig) -> None:
        self._config = config

    def decide(self, partition: RowPartition, samples: Sequence[RowLoadSample]) -> tuple[RowPartition | None, str]:
        """Return the new partition, or None to keep the current one, and the reason.

        Args:
            partition: the current partition.
            samples: the load under that partition, oldest first.
        """
        newest = samples[-_NUM_SAMPLES:]
        has_samples = len(newest) == _NUM_SAMPLES and all(min(sample.num_rows) > 0 for sample in newest)
        if not (self._config.migrate and has_samples):
            return None, "too few load samples"
        rates = [
            statistics.median(frac / sample.busy_s[server] for sample in newest)
            for server, frac in enumerate(partition.fractions)
        ]
        better = _proportional(rates)
        longest = [max(sample.busy_s) for sample in newest]
        growth = [after / before for before, after in zip(partition.fractions, better.fractions, strict=True)]
        gains = [
            longest_s - max(busy_s * times for busy_s, times in zip(sample.busy_s, growth, strict=True))
            for longest_s, sample in zip(longest, newest, strict=True)
        ]
        min_gain_frac = max(self._config.min_gain_frac, _MIN_GAIN_FRAC)
        summary = f"servers spent {', '.join(format_seconds(busy_s) for busy_s in newest[-1].busy_s)} per step on rows"
        if any(longest_s < _BUSY_FRAC * sample.step_s for longest_s, sample in zip(longest, newest, strict=True)):
            return None, f"{summary}, which is no bottleneck"
        if any(gain_s < min_gain_frac * longest_s for gain_s, longest_s in zip(gains, longest, strict=True)):
            return None, f"{summary}, which is balanced enough"
        migrated_frac = np.count_nonzero(partition._owners != better._owners) / _HASH_SIZE
        cost_s = _MOVE_COST * migrated_frac * newest[-1].num_stored * longest[-1] / min(newest[-1].num_rows)
        if statistics.median(gains) * self._config.horizon_steps < cost_s:
            return None, f"{summary}; migrating rows costs {format_seconds(cost_s)}, more than it would save"
        return better, f"{summary}; the new split is {', '.join(f'{frac:.0%}' for frac in better.fractions)}"


def initial_partition(rates: Sequence[float]) -> RowPartition:
    """The partition to use before any load is measured.

    Args:
        rates: the throughput of each server, positive, in any unit.
    """
    return _proportional(rates if max(rates) > _SIMILAR_RATIO * min(rates) else [1.0] * len(rates))


def _proportional(rates: Sequence[float]) -> RowPartition:
    total = math.fsum(rates)
    return RowPartition([round(_HASH_SIZE * so_far / total) for so_far in itertools.accumulate(rates)])
