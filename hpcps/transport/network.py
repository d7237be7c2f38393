"""Measures at start-up how each host reaches the first server: interface, path and bandwidth.

A job that silently uses the wrong network wastes days, so the result appears in the first log lines. One rank of each
host sends to the first server, or in a large job to a neighbor, and checks which interface counted the bytes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from mpi4py import MPI

from hpcps.core.cluster import HostLink
from hpcps.core.paths import read_kernel_file
from hpcps.core.units import KiB, MiB
from hpcps.transport.probe import PROBE_S, Bandwidth, LinkProbe, flood
from hpcps.transport.requests import Requests
from hpcps.transport.streams import Streams
from hpcps.transport.tags import Stream, Tag
from hpcps.transport.wakeup import PeerWakeups
from hpcps.transport.world import World, gather_values

__all__ = ["carrier", "measure_links", "measure_pairs", "probe_pairs"]

_PRECISE_S = 0.25
"""Duration of the probes of ``hpcps probe``."""
_FIRST_S = 0.01
_FIRST_PIECE_BYTES = 64 * KiB
_MIN_PIECE_BYTES = 8 * KiB
_MAX_PIECE_BYTES = 4 * MiB
_PIECES_PER_PROBE = 32
_LATENCY_BOUND_FACTOR = 2.0
"""If messages of four times the size raise the rate by this factor, latency has limited it."""
MAX_IN_TURN = 8
"""Hosts that take turns at the first server; an even number."""
_MIN_CARRIED_FRAC = 0.25
"""An interface that counted a smaller fraction of the bytes did not carry them."""
_ROUTES = Path("/proc/net/route")


def measure_links(world: World, server: int, *, shares_memory: bool, is_precise: bool = False) -> tuple[HostLink, ...]:
    """Return the link of every host, ordered by the host's first rank. Collective: all ranks.

    Args:
        world: the opened world; no other thread may use it.
        server: world rank of the first server.
        shares_memory: the ranks of this host can read each other's memory.
        is_precise: measure long enough to estimate the error.
    """
    server_host = world.ranks[server].host
    leaders = world.host_leaders
    host = world.ranks[world.rank].host
    own = list[HostLink]()
    if host == server_host and world.rank == leaders[host]:
        own.append(HostLink(host=host, way="shared memory" if shares_memory else "messages"))
    pairs = probe_pairs([rank for name, rank in leaders.items() if name != server_host], server)
    for _, interface, found in measure_pairs(world, pairs, seconds=_PRECISE_S if is_precise else PROBE_S):
        own.append(HostLink(host=host, way="messages", interface=interface, **found._asdict()))
    return tuple(link for links in gather_values(world.control, own, list[HostLink]) for link in links)


def probe_pairs(senders: Sequence[int], server: int) -> list[tuple[int, int]]:
    """Return each sender with its receiver. A rank does its pairs in this order; pairs without a common rank overlap.

    At most `MAX_IN_TURN` senders, spread over the job, measure against the server. The others measure against a
    neighbor, so the time does not grow with the number of hosts.
    """
    num_direct = len(senders) if len(senders) <= MAX_IN_TURN else MAX_IN_TURN - len(senders) % 2
    direct = [senders[number * (len(senders) - 1) // max(1, num_direct - 1)] for number in range(num_direct)]
    rest = [rank for rank in senders if rank not in direct]
    neighbors = (pair for a, b in zip(rest[::2], rest[1::2], strict=True) for pair in ((a, b), (b, a)))
    return [*((rank, server) for rank in direct), *neighbors]


def measure_pairs(
    world: World, pairs: Sequence[tuple[int, int]], *, seconds: float = PROBE_S
) -> Iterator[tuple[int, str, Bandwidth]]:
    """Measure from each sender to its receiver, on the calling thread. Collective over the ranks of the pairs.

    Yields: for each probe that this rank has sent, the receiver, the interface that carried the bytes (empty if none of
        this host's did), and the bandwidth.
    """
    for sender, receiver in pairs:
        if world.rank == receiver:
            _receive(world, sender)
        elif world.rank == sender:
            world.data.Recv([np.zeros(1), MPI.DOUBLE], source=receiver, tag=Tag.PROBE)
            before = _sent_bytes()
            found = _flood(world, receiver, _choose_piece_bytes(world, receiver), seconds)
            world.data.Send([np.zeros(2), MPI.DOUBLE], dest=receiver, tag=Tag.PROBE)
            counted = {name: sent - before.get(name, 0) for name, sent in _sent_bytes().items()}
            min_bytes = _MIN_CARRIED_FRAC * found.bytes_per_s * seconds
            yield receiver, carrier(counted, min_bytes, read_kernel_file(_ROUTES)), found


def carrier(counted: Mapping[str, int], min_bytes: float, routes: str) -> str:
    """Return the interface that has carried a probe, or an empty name, given the kernel's table of routes.

    A bond's member and a VLAN's parent count the bytes too, but have no address, and so no route.
    """
    routed = re.findall(r"(?m)^\S+", routes)
    names = [name for name in counted if counted[name] > min_bytes]
    return max(names, key=lambda name: (name in routed, counted[name]), default="")


def _receive(world: World, sender: int) -> None:
    """Time what another rank sends, and tell it the results."""
    world.data.Send([np.zeros(1), MPI.DOUBLE], dest=sender, tag=Tag.PROBE)
    asked = np.zeros(2)
    while True:
        world.data.Recv([asked, MPI.DOUBLE], source=sender, tag=Tag.PROBE)
        if not asked.any():
            return
        results: list[Bandwidth] = []
        requests, streams = _streams(world)
        LinkProbe(streams, [sender], Stream.PROBE, piece_bytes=int(asked[0]), seconds=asked[1], done=results.append)
        while not results:
            _poll(requests)
        world.data.Send([np.array(results[0]), MPI.DOUBLE], dest=sender, tag=Tag.PROBE)


def _choose_piece_bytes(world: World, receiver: int) -> int:
    """Size the messages by short probes: small enough for many to arrive, but large enough to hide the latency."""
    piece_bytes = _FIRST_PIECE_BYTES
    least_bytes = _MIN_PIECE_BYTES
    rate = _flood(world, receiver, piece_bytes, _FIRST_S).bytes_per_s
    while piece_bytes < _MAX_PIECE_BYTES:
        piece_bytes *= 4
        larger_rate = _flood(world, receiver, piece_bytes, _FIRST_S).bytes_per_s
        if larger_rate < _LATENCY_BOUND_FACTOR * rate:
            break
        rate = larger_rate
        least_bytes = piece_bytes
    return int(np.clip(rate * PROBE_S / _PIECES_PER_PROBE, least_bytes, _MAX_PIECE_BYTES))


def _flood(world: World, receiver: int, piece_bytes: int, seconds: float) -> Bandwidth:
    world.data.Send([np.array([piece_bytes, seconds]), MPI.DOUBLE], dest=receiver, tag=Tag.PROBE)
    requests, streams = _streams(world)
    flood(streams, receiver, Stream.PROBE, piece_bytes=piece_bytes, seconds=seconds)
    while streams.has_inflight:
        _poll(requests)
    result = np.zeros(2)
    world.data.Recv([result, MPI.DOUBLE], source=receiver, tag=Tag.PROBE)
    return Bandwidth(*result.tolist())


def _streams(world: World) -> tuple[Requests, Streams]:
    requests = Requests()
    return requests, Streams(world.data, requests=requests, local_peers=PeerWakeups({}))


def _poll(requests: Requests) -> None:
    if not requests.poll():
        os.sched_yield()  # the peer may need this core


def _sent_bytes() -> dict[str, int]:
    """Return the bytes that each interface of this host has sent."""
    counters = Path("/sys/class/net").glob("*/statistics/tx_bytes")
    return {path.parts[-3]: int(path.read_text()) for path in counters}
