"""Chooses the fraction of the gradient that each host reduces, so that all links and CPUs finish together.

A worker node pushes the part that it does not reduce itself and receives the responses. A host that reduces fraction f
receives f of every other node's gradient and responds to each. With equal links and k servers, the exchange takes n^2
/ (n^2 + kn - 2k) of the time of a ring all-reduce over n nodes. This module also chooses chunk sizes.

Source: Y. Jiang et al., A Unified Architecture for Accelerating Distributed DNN Training in Heterogeneous GPU/CPU
    Clusters, OSDI 2020, section 4.1; generalized here to arbitrary rates and compressed hops.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from hpcps.core.units import KiB, MiB

__all__ = [
    "HostRates",
    "Placement",
    "Volume",
    "chunk_bytes",
    "in_flight_bytes",
    "place_chunks",
    "plan_chunk_bytes",
    "wake_interval_s",
]

CHUNK_S = 0.002
"""Transfer time of a chunk on the slowest link. A step waits for at least two chunks after backward."""
IN_FLIGHT_S = 0.016
"""Transfer time of the writes that a rank keeps in flight. Measured by ``make bench ONLY=race``."""
SMALLEST_BYTES, LARGEST_BYTES = 62 * KiB, 4 * MiB
"""The lower bound and its doublings stay below MPI eager limits; chunks above the upper bound gain nothing."""
_WAKE_INTERVAL_S = 0.003
"""A wakeup of the progress thread finds cold caches, and costs more than the chunk that it handles."""
_BUFFERED_BYTES = 512 * KiB
"""What the kernel's socket buffers hold between two wakeups."""
_HALVINGS = 40
"""Bisection steps on the time of the exchange; the remaining error is far below that of the measured rates."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostRates:
    """A host's link bandwidth per direction and its reduction throughput on uncompressed data.

    The hosts of a ``rack`` share ``uplink_bytes_per_s`` to other racks. `place_chunks` ignores both fields.
    """

    link_bytes_per_s: float
    sum_bytes_per_s: float = math.inf
    rack: int = 0
    uplink_bytes_per_s: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Volume:
    """Sizes of one gradient: uncompressed, as pushed by each worker node, and as the reduced response."""

    raw_bytes: float
    push_bytes: tuple[float, ...]
    response_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """The fraction that each host reduces, and the resulting busy time of the busiest link or CPU."""

    fractions: tuple[float, ...]
    seconds: float


def place_chunks(hosts: Sequence[HostRates], volume: Volume) -> Placement:
    """Distribute the reduction over the hosts. A node whose link is already the bottleneck reduces nothing.

    Args:
        hosts: two or more worker nodes in the order of ``volume.push_bytes``, then the server hosts.
        volume: sizes of the gradient.
    """
    num_nodes = len(volume.push_bytes)
    is_worker = np.arange(len(hosts)) < num_nodes
    link, summing = np.array([(host.link_bytes_per_s, host.sum_bytes_per_s) for host in hosts]).T
    push = np.concatenate([volume.push_bytes, np.zeros(len(hosts) - num_nodes)])
    response = is_worker * volume.response_bytes
    # Each host's time is fixed + slope * fraction; the rows are its outbound link, inbound link and CPU.
    fixed = np.array([push / link, response / link, np.zeros(len(hosts))])
    slope = np.array(
        [
            ((num_nodes - is_worker) * volume.response_bytes - push) / link,
            (push.sum() - push - response) / link,
            num_nodes * volume.raw_bytes / summing,
        ]
    )

    def most_within(seconds: float) -> np.ndarray[tuple[int], np.dtype[np.float64]]:
        most = np.where(slope > 0, (seconds - fixed) / np.where(slope > 0, slope, 1), seconds >= fixed + slope)
        return np.asarray(most.min(axis=0).clip(0, 1))

    low_s = 0.0
    high_s = 2 * float(np.maximum(fixed, fixed + slope).max())
    for _ in range(_HALVINGS):
        middle_s = (low_s + high_s) / 2
        low_s, high_s = (low_s, middle_s) if most_within(middle_s).sum() >= 1 else (middle_s, high_s)
    fractions = most_within(high_s)
    fractions /= fractions.sum()
    return Placement(fractions=tuple(fractions.tolist()), seconds=float((fixed + slope * fractions).max()))


def chunk_bytes(link_bytes_per_s: float) -> int:
    """Return the maximum chunk payload for the slowest link, in power-of-two steps so that runs are repeatable."""
    doublings = round(math.log2(max(1.0, link_bytes_per_s * CHUNK_S / SMALLEST_BYTES)))
    return min(LARGEST_BYTES, SMALLEST_BYTES << doublings)


def plan_chunk_bytes(link_bytes_per_s: float) -> int:
    """Like `chunk_bytes`, but the smallest chunks may take twice as long, because their fixed cost dominates."""
    return max(chunk_bytes(link_bytes_per_s), min(2 * SMALLEST_BYTES, chunk_bytes(2 * link_bytes_per_s)))


def wake_interval_s(link_bytes_per_s: float) -> float:
    """Return for how long a worker may leave arrivals in its socket buffers; 0 if its link would fill them."""
    return _WAKE_INTERVAL_S if link_bytes_per_s * _WAKE_INTERVAL_S <= _BUFFERED_BYTES else 0.0


def in_flight_bytes(link_bytes_per_s: float, payload_bytes: int) -> int:
    """Return how many bytes a sender keeps in flight on a link, given the payload size."""
    return int(min(16 * payload_bytes, max(4 * payload_bytes, link_bytes_per_s * IN_FLIGHT_S)))
