"""Which host sums what fraction of a gradient, so that all links and processors finish together; and chunk sizes.

A node of workers pushes what it does not sum itself and gets the replies; a host that sums the fraction f takes f of
every other node's gradient and replies to each. With equal links and k servers the exchange then takes
n^2 / (n^2 + kn - 2k) of the time of a ring over n nodes.

Source: Y. Jiang et al., A Unified Architecture for Accelerating Distributed DNN Training in Heterogeneous GPU/CPU
    Clusters, OSDI 2020, section 4.1; here for any rates and for compressed hops.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpcps.core.units import KiB, MiB

__all__ = ["HostRates", "Placement", "Volume", "chunk_bytes", "in_flight_bytes", "place_chunks"]

CHUNK_S = 0.002
"""Time of a chunk on the slowest link: two of them are the least that a step waits after backward."""
IN_FLIGHT_S = 0.016
"""Time of the writes that a rank keeps in flight. Measured by ``make bench-race``."""
SMALLEST_BYTES, LARGEST_BYTES = 62 * KiB, 4 * MiB
"""The first and its doubles stay below the eager limits of MPI libraries; chunks above the second gain nothing."""
_HALVINGS = 40


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRates:
    """Bytes a second that a host's link carries each way, and bytes of uncompressed parts that it adds up.

    All hosts of a ``rack`` together reach the others at ``uplink_bytes_per_s``; `place_chunks` looks at neither.
    """

    link_bytes_per_s: float
    sum_bytes_per_s: float = math.inf
    rack: int = 0
    uplink_bytes_per_s: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """Bytes of one gradient: uncompressed, as each node of workers pushes it, and as its sum comes back."""

    raw_bytes: float
    push_bytes: tuple[float, ...]
    reply_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """By host, the fraction that it sums; and the seconds for which the busiest link or processor is then busy."""

    fractions: tuple[float, ...]
    seconds: float


def place_chunks(hosts: Sequence[HostRates], volume: Volume) -> Placement:
    """Share the sums out. A node whose link is the limit even without any sums nothing.

    Args:
        hosts: the nodes of workers in the order of ``volume.push_bytes``, two or more; then the hosts of servers.
        volume: of the gradient.
    """
    num_nodes = len(volume.push_bytes)
    works = np.arange(len(hosts)) < num_nodes
    link, summing = np.array([(host.link_bytes_per_s, host.sum_bytes_per_s) for host in hosts]).T
    push = np.concatenate([volume.push_bytes, np.zeros(len(hosts) - num_nodes)])
    reply = works * volume.reply_bytes
    # seconds of each host are fixed + slope * fraction: for its link outward, its link inward, and its processor
    fixed = np.array([push / link, reply / link, np.zeros(len(hosts))])
    slope = np.array(
        [
            ((num_nodes - works) * volume.reply_bytes - push) / link,
            (push.sum() - push - reply) / link,
            num_nodes * volume.raw_bytes / summing,
        ]
    )

    def most_within(seconds: float) -> np.ndarray[tuple[int], np.dtype[np.float64]]:
        most = np.where(slope > 0, (seconds - fixed) / np.where(slope > 0, slope, 1), seconds >= fixed + slope)
        return np.asarray(most.min(axis=0).clip(0, 1))

    low_s, high_s = 0.0, 2 * float(np.maximum(fixed, fixed + slope).max())
    for _ in range(_HALVINGS):
        middle_s = (low_s + high_s) / 2
        low_s, high_s = (low_s, middle_s) if most_within(middle_s).sum() >= 1 else (middle_s, high_s)
    fractions = most_within(high_s)
    fractions /= fractions.sum()
    return Placement(fractions=tuple(fractions.tolist()), seconds=float((fixed + slope * fractions).max()))


def chunk_bytes(link_bytes_per_s: float) -> int:
    """Largest payload of a chunk, given the slowest link; only its power of two counts, so that runs are alike."""
    doublings = round(math.log2(max(1.0, link_bytes_per_s * CHUNK_S / SMALLEST_BYTES)))
    return min(LARGEST_BYTES, SMALLEST_BYTES << doublings)


def in_flight_bytes(link_bytes_per_s: float, payload_bytes: int) -> int:
    """What a sender keeps in flight on a link with payloads of a size."""
    return int(min(16 * payload_bytes, max(4 * payload_bytes, link_bytes_per_s * IN_FLIGHT_S)))
