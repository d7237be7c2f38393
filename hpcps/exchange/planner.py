"""Turns measured rates, codecs and the order of a backward into an `ExchangePlan`. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import msgspec
import numpy as np

from hpcps.compression.spec import CodecSpec
from hpcps.core.plan import WIRE_DTYPES
from hpcps.core.units import KiB, MiB
from hpcps.exchange.plan import Chunk, ExchangePlan, Segment, cut_segment, deal
from hpcps.policy.chunk_placement import HostRates, Placement, Volume, chunk_bytes, in_flight_bytes
from hpcps.policy.racks import RackPlacement, place_in_racks

__all__ = ["Topology", "find_topology", "make_collective_plan", "make_plan", "payload_bytes", "volume_of"]

_LOCAL_BYTES = MiB
"""Of a chunk within one node: its parts stay in the cache between the sum and the copies."""
_LEAST_RAW_BYTES = 32 * KiB
_CHUNKS_A_HOST = 6
"""A small gradient is cut finer than the link asks, down to the size above, so that every host gets its fraction."""
_MOST_STRETCH = 4
"""A compressed chunk has at most so many times the elements of a plain one, or it would wait for too many layers."""
_NUM_BUCKETS, _LEAST_BUCKET_BYTES, _MOST_BUCKET_BYTES = 16, 256 * KiB, 25 * MiB
"""Of a collective plan. They depend on the model alone, as MPI's rounding depends on where a bucket begins."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """World ranks of the workers of each node, and of the servers of each other host."""

    nodes: tuple[tuple[int, ...], ...]
    servers: tuple[tuple[int, ...], ...]

    @property
    def hosts(self) -> tuple[tuple[int, ...], ...]:
        """The nodes, then the hosts of servers."""
        return (*self.nodes, *self.servers)


def find_topology(
    workers: Sequence[int], servers: Collection[int], memory_of: Callable[[int], int], *, is_for_sums: bool = True
) -> Topology:
    """Group ranks by shared memory. A server beside workers has no link of its own to add, so it is left out.

    So are all servers where the workers share one host, if the topology ``is_for_sums``.
    """
    hosts: dict[int, list[int]] = {}
    for rank in workers:
        hosts.setdefault(memory_of(rank), []).append(rank)
    apart: dict[int, list[int]] = {}
    for rank in sorted(servers) if len(hosts) > 1 or not is_for_sums else ():
        if memory_of(rank) not in hosts:
            apart.setdefault(memory_of(rank), []).append(rank)
    return Topology(nodes=tuple(map(tuple, hosts.values())), servers=tuple(map(tuple, apart.values())))


def payload_bytes(codec: str, numel: int, dtype: str) -> int:
    """Of so many elements, at most what they take uncompressed."""
    itemsize = WIRE_DTYPES[dtype]
    return min(numel * itemsize, CodecSpec.parse(codec).wire_bytes(numel, itemsize))


def volume_of(segments: Sequence[Segment], num_nodes: int) -> Volume:
    """Bytes of some segments."""
    return Volume(
        raw_bytes=sum(each.numel * WIRE_DTYPES[each.dtype] for each in segments),
        push_bytes=tuple(
            sum(payload_bytes(each.push[node], each.numel, each.dtype) for each in segments)
            for node in range(num_nodes)
        ),
        reply_bytes=sum(payload_bytes(each.reply, each.numel, each.dtype) for each in segments),
    )


def make_plan(
    topology: Topology,
    rates: Sequence[HostRates],
    segments: Sequence[Segment],
    *,
    ready_at: Callable[[int, int, int], int],
    most_bytes: int = 0,
    error_feedback: bool = True,
    checksum: bool = False,
    one_sided: bool = False,
) -> tuple[ExchangePlan, Placement]:
    """Cut the segments into chunks, order them, and give each an aggregator.

    Args:
        topology: who takes part.
        rates: of its hosts; not read where there is one node.
        segments: the gradient with its codecs.
        ready_at: given segment, begin and end of a range, a number that rises with the moment at which it is complete.
        most_bytes: uncompressed size that no chunk exceeds; 0: no such bound.
        error_feedback: as in the plan.
        checksum: likewise.
        one_sided: likewise.
    """
    hosts, volume = topology.hosts, volume_of(segments, len(topology.nodes))
    is_local = len(topology.nodes) == 1
    if is_local or not segments:
        placement, wire_bytes = Placement(fractions=(1.0, *[0.0] * (len(hosts) - 1)), seconds=0.0), _LOCAL_BYTES
    else:
        placement = place_in_racks(rates, volume)
        wire_bytes = chunk_bytes(min(_pace(rates, host, placement) for host in range(len(topology.nodes))))
    spread = len(hosts[0]) if is_local else _CHUNKS_A_HOST * len(hosts)
    bound_bytes = min(most_bytes or volume.raw_bytes, max(_LEAST_RAW_BYTES, -(-volume.raw_bytes // spread)))
    ranges = _cut(segments, wire_bytes, bound_bytes, ready_at)
    sizes = [end - begin for _, begin, end in ranges]
    racks: tuple[tuple[int, ...], ...] = ()
    if isinstance(placement, RackPlacement):
        racks, weights = placement.racks, np.array(placement.fractions) * len(placement.racks)
        by_rack = [_deal_ranks(sizes, [hosts[host] for host in rack], weights[list(rack)].tolist()) for rack in racks]
        dealt = zip(ranges, zip(*by_rack, strict=True), deal(sizes, placement.rack_fractions), strict=True)
        chunks = [Chunk(*each, relays[rack], relays) for each, relays, rack in dealt]
    else:
        takers = _deal_ranks(sizes, hosts, placement.fractions)
        chunks = [Chunk(*each, rank) for each, rank in zip(ranges, takers, strict=True)]
    sharing = {host: len(rack) for rack in racks for host in rack}
    limits = {
        rank: in_flight_bytes(_pace(rates, host, placement) / len(ranks) / sharing.get(host, 1), wire_bytes)
        for host, ranks in enumerate(() if is_local else hosts)
        for rank in ranks
    }
    plan = ExchangePlan(
        nodes=topology.nodes,
        segments=tuple(segments),
        chunks=tuple(chunks),
        in_flight_bytes=limits,
        error_feedback=error_feedback,
        checksum=checksum,
        racks=tuple(tuple(host for host in rack if host < len(topology.nodes)) for rack in racks),
        one_sided=one_sided,
    )
    return plan, placement


def make_collective_plan(
    workers: Sequence[int],
    segments: Sequence[Segment],
    *,
    ready_at: Callable[[int, int, int], int],
    most_bytes: int = 0,
) -> ExchangePlan:
    """Cut uncompressed segments into buckets for MPI, and order them; the arguments are those of `make_plan`."""
    wanted = max(_LEAST_BUCKET_BYTES, -(-int(volume_of(segments, 0).raw_bytes) // _NUM_BUCKETS))
    size = min(wanted, most_bytes or _MOST_BUCKET_BYTES)
    return ExchangePlan(
        nodes=tuple((rank,) for rank in workers),
        segments=tuple(msgspec.structs.replace(each, push=("none",) * len(workers)) for each in segments),
        chunks=tuple(Chunk(*each, -1) for each in _cut(segments, size, size, ready_at)),
        in_flight_bytes={},
        is_collective=True,
    )


def _cut(
    segments: Sequence[Segment], wire_bytes: int, bound_bytes: float, ready_at: Callable[[int, int, int], int]
) -> list[tuple[int, int, int]]:
    """Segment, begin and end of each chunk, in the order in which they leave."""
    ranges = [
        (number, begin, end)
        for number, segment in enumerate(segments)
        for begin, end in cut_segment(segment.numel, _chunk_elems(segment, wire_bytes, bound_bytes))
    ]
    return sorted(ranges, key=lambda each: (ready_at(*each), -each[0], -each[1]))


def _deal_ranks(sizes: Sequence[int], hosts: Sequence[tuple[int, ...]], fractions: Sequence[float]) -> list[int]:
    """A rank for each chunk; on a node of workers it is the chunk's delegate."""
    return [hosts[host][number % len(hosts[host])] for number, host in enumerate(deal(sizes, fractions))]


def _pace(rates: Sequence[HostRates], host: int, placement: Placement) -> float:
    """Bytes a second of the slowest link that a host's pushes cross."""
    own = rates[host]
    return min(own.link_bytes_per_s, own.uplink_bytes_per_s if isinstance(placement, RackPlacement) else math.inf)


def _chunk_elems(segment: Segment, wire_bytes: int, bound_bytes: float) -> int:
    """Most elements of a segment's chunks."""
    itemsize = WIRE_DTYPES[segment.dtype]
    largest = max(payload_bytes(codec, segment.numel, segment.dtype) for codec in {*segment.push, segment.reply})
    stretch = min(_MOST_STRETCH, segment.numel * itemsize / largest)
    return int(min(bound_bytes, wire_bytes * stretch)) // itemsize
