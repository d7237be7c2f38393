"""Reports a server's decoding times to the workers, which choose the codecs."""

from __future__ import annotations

from collections.abc import Iterable

from hpcps.compression.accumulator import Accumulator, DecodeTime
from hpcps.core.codecs import Codec
from hpcps.protocol.control import DecodeCosts

__all__ = ["DecodeReport"]

_MIN_ELEMS = 1 << 16
"""Minimum decoded elements for a report; below that, call overhead dominates."""
_CHANGE_FRAC = 0.25
"""Minimum relative change of a cost for a new report."""


class DecodeReport:
    """Decides when to send new decoding costs.

    Args:
        server: index of this server.
        interval_windows: aggregation windows between two polls.
    """

    def __init__(self, server: int, *, interval_windows: int = 64) -> None:
        self._server = server
        self._interval = interval_windows
        self._next_poll = interval_windows
        self._reported: dict[Codec, float] = {}

    def poll(self, num_windows: int, totals: Iterable[Accumulator]) -> DecodeCosts | None:
        """Return the costs to report after ``num_windows`` windows, or None if nothing has changed."""
        if num_windows < self._next_poll:
            return None
        self._next_poll = num_windows + self._interval
        spent: dict[Codec, DecodeTime] = {}
        for total in totals:
            for codec, time in total.times.items():
                sum_ = spent.setdefault(codec, DecodeTime())
                sum_.num_elems += time.num_elems
                sum_.busy_s += time.busy_s
            total.times.clear()
        fresh = {codec: time.busy_s / time.num_elems for codec, time in spent.items() if time.num_elems >= _MIN_ELEMS}
        if not any(abs(cost - self._reported.get(codec, 0.0)) > _CHANGE_FRAC * cost for codec, cost in fresh.items()):
            return None
        self._reported.update(fresh)
        codecs = sorted(self._reported)
        return DecodeCosts(
            server=self._server,
            codecs=[int(codec) for codec in codecs],
            elem_s=[self._reported[codec] for codec in codecs],
        )
