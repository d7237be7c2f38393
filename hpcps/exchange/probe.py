"""The rate of one rank's link, measured by letting several others send to it at once for a moment.

One sender would show the slower of two links; several together saturate a link that is quicker than each of theirs.
Progress thread only.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from hpcps import kernels
from hpcps.core.units import MiB
from hpcps.transport.base import NO_BYTES, Bytes, Transport
from hpcps.transport.tags import Stream

__all__ = ["LinkProbe", "flood", "measure_summing"]

_IN_FLIGHT = 3
"""Pieces of each sender."""
_BURST_FRAC = 0.25
"""First part of the time, in which connections open and switches let a burst through."""


def flood(transport: Transport, target: int, stream: Stream, *, piece_bytes: int, seconds: float) -> None:
    """Send pieces to a rank for some time, then an empty one."""
    piece, end_s, num_flying = np.zeros(piece_bytes, np.uint8), time.monotonic() + seconds, _IN_FLIGHT

    def taken() -> None:
        nonlocal num_flying
        if time.monotonic() < end_s:
            transport.write(target, stream, piece, taken)
            return
        num_flying -= 1
        if num_flying == 0:
            transport.write(target, stream, NO_BYTES)

    for _ in range(_IN_FLIGHT):
        transport.write(target, stream, piece, taken)


class LinkProbe:
    """Takes in what `flood` sends.

    Args:
        transport: this rank's end.
        senders: ranks that are told to flood this one.
        stream: on which they do.
        piece_bytes: of their pieces.
        seconds: for how long they do.
        done: told the bytes a second once all have ended.
    """

    def __init__(
        self,
        transport: Transport,
        senders: Sequence[int],
        stream: Stream,
        *,
        piece_bytes: int,
        seconds: float,
        done: Callable[[float], None],
    ) -> None:
        self._transport = transport
        self._stream = stream
        self._piece_bytes = piece_bytes
        self._seconds = seconds
        self._done = done
        self._began_s = time.monotonic()
        self._arrivals_s: list[float] = []
        self._num_sending = len(senders)
        for sender in senders:
            for _ in range(_IN_FLIGHT):
                self._expect(sender, np.empty(piece_bytes, np.uint8))

    def _expect(self, sender: int, piece: Bytes) -> None:
        self._transport.read(sender, self._stream, piece, partial(self._came, sender, piece))

    def _came(self, sender: int, piece: Bytes, size: int) -> None:
        if size:
            self._arrivals_s.append(time.monotonic())
            if self._num_sending:
                self._expect(sender, piece)
            return
        self._num_sending -= 1
        if self._num_sending == 0:
            self._transport.cancel_reads(self._stream)
            self._done(self._rate())

    def _rate(self) -> float:
        first_s = self._arrivals_s[0]
        steady = [each for each in self._arrivals_s if _BURST_FRAC <= (each - first_s) / self._seconds <= 1]
        if len(steady) > 2 * _IN_FLIGHT:  # by least squares: pieces of several senders arrive in bunches
            return self._piece_bytes / max(
                1e-9, float(np.polyfit(np.arange(len(steady)), np.subtract(steady, first_s), 1)[0])
            )
        return self._piece_bytes * len(self._arrivals_s) / (self._arrivals_s[-1] - self._began_s)


def measure_summing() -> float:
    """Bytes of parts that this rank adds up in a second, the best of a few trials."""
    parts = [np.ones(MiB // 4, np.float32).view(np.uint8) for _ in range(2)]
    total, best_s = np.empty(MiB // 4, np.float32), np.inf
    for _ in range(3):
        began_s = time.perf_counter()
        kernels.decode_accumulate(total, parts, [0, 0], [1.0, 1.0], assign=True)
        best_s = min(best_s, time.perf_counter() - began_s)
    return 2 * MiB / max(best_s, 1e-9)
