"""Which server has which rows of embedding tables: as many as it can serve while the others serve theirs.

Ids are scattered over a line, of which each server has a piece. So every piece is asked for as often as it is long,
whichever ids are frequent.
"""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.units import format_seconds
from hpcps.policy.config import RoutingConfig

__all__ = ["PartitionRows", "RowPartition", "RowLoadSample", "first_cut"]

_PLACES = 1 << 16
_SCATTER, _SHIFT = np.uint64(0x9E3779B97F4A7C15), np.uint64(48)
_ALIKE = 1.25
"""Servers whose rates differ by less have pieces of one length: one short measurement says no more."""
_LOOKS = 3
"""That all have to say that a cut is too uneven."""
_BUSY_FRAC = 0.05
"""Rows that take a smaller part of a step hold nobody up."""
_SURE_GAIN = 0.2
_MOVE_COST = 16


class RowPartition:
    """A cut of the line.

    Args:
        ends: where each server's piece ends; the last is that of the line.
    """

    def __init__(self, ends: Sequence[int]) -> None:
        self.ends = tuple(ends)
        self._owners = np.repeat(np.arange(len(ends)), np.diff((0, *ends)))

    def owners(self, ids: npt.NDArray[np.int64]) -> npt.NDArray[np.intp]:
        """The server of each id."""
        places = ids.astype(np.uint64) * _SCATTER >> _SHIFT
        owners: npt.NDArray[np.intp] = self._owners[places.astype(np.intp)]
        return owners

    @property
    def parts(self) -> list[float]:
        """Length of each piece, of a line of length 1."""
        return [(end - begin) / _PLACES for begin, end in itertools.pairwise((0, *self.ends))]


@dataclass(frozen=True, slots=True, kw_only=True)
class RowLoadSample:
    """What servers did for the rows of some steps.

    Args:
        step_s: seconds of a step.
        busy_s: seconds a step that each server worked on rows.
        num_rows: rows a step that it looked up or stepped.
        num_stored: rows that all of them store.
    """

    step_s: float
    busy_s: tuple[float, ...]
    num_rows: tuple[float, ...]
    num_stored: int


class PartitionRows:
    """Find a better cut, once it is sure to pay.

    A server's piece shall be as long as what it serves in a second. The last three looks must each say so: the server
    that takes longest takes a twentieth of a step or more, and would take less by ``min_gain_frac``, and by more than a
    fifth, for looks are noisy. Over ``horizon_steps`` that must save more than the rows that move cost: 16 times
    what it takes to serve them.

    Args:
        config: how much a move must gain.
    """

    num_looks = _LOOKS
    """That a decision rests on."""

    def __init__(self, config: RoutingConfig) -> None:
        self._config = config

    def decide(self, cut: RowPartition, looks: Sequence[RowLoadSample]) -> tuple[RowPartition | None, str]:
        """The cut from now on, None: as it is; and why.

        Args:
            cut: the present one.
            looks: at what servers did with it, the newest last.
        """
        newest = looks[-_LOOKS:]
        if not self._config.move or len(newest) < _LOOKS or not all(min(look.num_rows) > 0 for look in newest):
            return None, "too little is known"
        rates = [
            statistics.median(part / look.busy_s[server] for look in newest) for server, part in enumerate(cut.parts)
        ]
        better = _cut(rates)
        longest = [max(look.busy_s) for look in newest]
        growth = [after / before for before, after in zip(cut.parts, better.parts, strict=True)]
        gains = [
            longest_s - max(busy_s * times for busy_s, times in zip(look.busy_s, growth, strict=True))
            for longest_s, look in zip(longest, newest, strict=True)
        ]
        least = max(self._config.min_gain_frac, _SURE_GAIN)
        told = f"servers took {', '.join(format_seconds(busy_s) for busy_s in newest[-1].busy_s)} of a step for rows"
        if any(longest_s < _BUSY_FRAC * look.step_s for longest_s, look in zip(longest, newest, strict=True)):
            return None, f"{told} and hold nobody up"
        if any(gain_s < least * longest_s for gain_s, longest_s in zip(gains, longest, strict=True)):
            return None, f"{told}, which is even enough"
        cost_s = _MOVE_COST * _moved(cut, better) * newest[-1].num_stored * longest[-1] / min(newest[-1].num_rows)
        if statistics.median(gains) * self._config.horizon_steps < cost_s:
            return None, f"{told}; to move rows costs {format_seconds(cost_s)}, more than it would save"
        return better, f"{told}; from now on they have {', '.join(f'{part:.0%}' for part in better.parts)} of them"


def _moved(before: RowPartition, after: RowPartition) -> float:
    """Part of the line that goes to another server."""
    stays = sum(
        max(0, min(end, new_end) - max(begin, new_begin))
        for (begin, end), (new_begin, new_end) in zip(
            itertools.pairwise((0, *before.ends)), itertools.pairwise((0, *after.ends)), strict=True
        )
    )
    return 1 - stays / _PLACES


def first_cut(rates: Sequence[float]) -> RowPartition:
    """The cut before any row was served.

    Args:
        rates: of each server, in any unit, above 0.
    """
    return _cut(rates if max(rates) > _ALIKE * min(rates) else [1.0] * len(rates))


def _cut(rates: Sequence[float]) -> RowPartition:
    total = math.fsum(rates)
    return RowPartition([round(_PLACES * so_far / total) for so_far in itertools.accumulate(rates)])
