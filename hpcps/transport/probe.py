"""Measures the bandwidth of one rank's link by having several ranks send to it at once.

A single sender would measure the slower of two links; several can saturate a link that is faster than each of theirs.
It runs on the progress thread, when ``comm/link_probes.py`` asks for it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcps.core.paths import read_kernel_file
from hpcps.transport.base import NO_BYTES, Bytes, Transport
from hpcps.transport.tags import Stream

__all__ = ["PROBE_S", "Bandwidth", "LinkProbe", "carrier", "flood"]

PROBE_S = 0.08
"""The duration of a probe, which gives the bandwidth to about 3 %."""
_IN_FLIGHT = 3
"""Messages in flight per sender."""
_BURST_FRAC = 0.25
"""Initial fraction of the time that is ignored: connections open and switches absorb a burst."""
_MIN_CARRIED_FRAC = 0.25
"""An interface that counted a smaller fraction of the bytes did not carry them."""
_ROUTES = Path("/proc/net/route")


class Bandwidth(NamedTuple):
    """A measured bandwidth and its relative standard error, which is 0 if too few messages arrived.

    ``interface`` has carried the bytes to the receiver; it is empty if none of that host's did.
    """

    bytes_per_s: float
    error_frac: float = 0.0
    interface: str = ""


def flood(transport: Transport, target: int, *, piece_bytes: int, seconds: float) -> None:
    """Send messages to a rank for the given time, then an empty one."""
    piece = np.zeros(piece_bytes, np.uint8)
    end_s = time.monotonic() + seconds
    num_in_flight = _IN_FLIGHT

    def on_sent() -> None:
        nonlocal num_in_flight
        if time.monotonic() < end_s:
            transport.write(target, Stream.PROBE, piece, on_sent)
            return
        num_in_flight -= 1
        if num_in_flight == 0:
            transport.write(target, Stream.PROBE, NO_BYTES)

    for _ in range(_IN_FLIGHT):
        transport.write(target, Stream.PROBE, piece, on_sent)


@dataclass(eq=False, repr=False)
class LinkProbe:
    """Receives what `flood` sends.

    Args:
        transport: this rank's transport.
        senders: the ranks that flood this one.
        piece_bytes: their message size.
        seconds: how long they send.
        done: called with the result once all have finished.
    """

    transport: Transport
    senders: Sequence[int]
    _: KW_ONLY
    piece_bytes: int
    seconds: float
    done: Callable[[Bandwidth], None]

    def __post_init__(self) -> None:
        self._arrivals_s: list[float] = []
        self._num_sending = len(self.senders)
        for sender in self.senders:
            for _ in range(_IN_FLIGHT):  # filled now, because page faults at the first receive can last a whole probe
                self._post_read(sender, np.ones(self.piece_bytes, np.uint8))
        self._counted = _received_bytes()
        self._began_s = time.monotonic()

    def _post_read(self, sender: int, piece: Bytes) -> None:
        self.transport.read(sender, Stream.PROBE, piece, partial(self._on_received, sender, piece))

    def _on_received(self, sender: int, piece: Bytes, size: int) -> None:
        if size:
            self._arrivals_s.append(time.monotonic())
            if self._num_sending:
                self._post_read(sender, piece)
            return
        self._num_sending -= 1
        if self._num_sending == 0:
            self.transport.cancel_reads(Stream.PROBE)
            counted = {name: now - self._counted.get(name, 0) for name, now in _received_bytes().items()}
            min_bytes = _MIN_CARRIED_FRAC * self.piece_bytes * len(self._arrivals_s)
            self.done(self._rate()._replace(interface=carrier(counted, min_bytes, read_kernel_file(_ROUTES))))

    def _rate(self) -> Bandwidth:
        later_s = [each - self._arrivals_s[0] for each in self._arrivals_s]
        later_s = [each for each in later_s if each >= _BURST_FRAC * self.seconds]
        # A slow link carries few messages while the senders send, and then drains their buffers at its rate.
        for steady_s in ([each for each in later_s if each <= self.seconds], later_s):
            # Messages arrive in bursts, so the fit needs several. One burst alone gives the rate of the callbacks.
            if len(steady_s) > 2 * _IN_FLIGHT and steady_s[-1] - steady_s[0] >= _BURST_FRAC * self.seconds:
                (slope_s, _), covariance = np.polyfit(np.arange(len(steady_s)), steady_s, 1, cov=True)
                piece_s = max(1e-9, float(slope_s))
                return Bandwidth(self.piece_bytes / piece_s, float(covariance[0, 0]) ** 0.5 / piece_s)
        return Bandwidth(self.piece_bytes * len(self._arrivals_s) / (self._arrivals_s[-1] - self._began_s))


def carrier(counted: Mapping[str, int], min_bytes: float, routes: str) -> str:
    """Return the interface that has carried a probe, or an empty name, given the kernel's table of routes.

    A bond's member and a VLAN's parent count the bytes too, but have no address, and so no route.
    """
    routed = re.findall(r"(?m)^\S+", routes)
    names = [name for name in counted if counted[name] > min_bytes]
    return max(names, key=lambda name: (name in routed, counted[name]), default="")


def _received_bytes() -> dict[str, int]:
    """Return the bytes that each interface of this host has received."""
    counters = Path("/sys/class/net").glob("*/statistics/rx_bytes")
    return {path.parts[-3]: int(read_kernel_file(path) or 0) for path in counters}
