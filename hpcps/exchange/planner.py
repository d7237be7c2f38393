"""Turns measured rates, codecs and the order of a backward into an `ExchangePlan`. Pure."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from hpcps.exchange.plan import Chunk, ExchangePlan, Segment, cut_segment, deal
from hpcps.plan import WIRE_DTYPES, CodecSpec
from hpcps.policy.chunk_placement import HostRates, Placement, Volume, chunk_bytes, in_flight_bytes, place_chunks
from hpcps.units import KiB, MiB

__all__ = ["Topology", "find_topology", "make_plan", "payload_bytes", "volume_of"]

_LOCAL_BYTES = MiB
"""Of a chunk within one node: its parts stay in the cache between the sum and the copies."""
_LEAST_RAW_BYTES = 32 * KiB
_CHUNKS_A_HOST = 6
"""A small gradient is cut finer than the link asks, down to the size above, so that every host gets its fraction."""
_MOST_STRETCH = 4
"""A compressed chunk has at most so many times the elements of a plain one, or it would wait for too many layers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Topology:
    """World ranks of the workers of each node, and of the servers of each other host."""

    nodes: tuple[tuple[int, ...], ...]
    servers: tuple[tuple[int, ...], ...]

    @property
    def hosts(self) -> tuple[tuple[int, ...], ...]:
        """The nodes, then the hosts of servers."""
        return (*self.nodes, *self.servers)


def find_topology(workers: Sequence[int], servers: Collection[int], memory_of: Callable[[int], int]) -> Topology:
    """Group ranks by shared memory. A server beside workers has no link of its own to add, so it sums nothing."""
    hosts: dict[int, list[int]] = {}
    for rank in workers:
        hosts.setdefault(memory_of(rank), []).append(rank)
    apart: dict[int, list[int]] = {}
    for rank in sorted(servers) if len(hosts) > 1 else ():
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
    """
    hosts, volume = topology.hosts, volume_of(segments, len(topology.nodes))
    is_local = len(topology.nodes) == 1
    if is_local or not segments:
        placement, wire_bytes = Placement(fractions=(1.0, *[0.0] * (len(hosts) - 1)), seconds=0.0), _LOCAL_BYTES
    else:
        placement = place_chunks(rates, volume)
        wire_bytes = chunk_bytes(min(each.link_bytes_per_s for each in rates[: len(topology.nodes)]))
    spread = len(hosts[0]) if is_local else _CHUNKS_A_HOST * len(hosts)
    bound_bytes = min(most_bytes or volume.raw_bytes, max(_LEAST_RAW_BYTES, -(-volume.raw_bytes // spread)))
    ranges = [
        (number, begin, end)
        for number, segment in enumerate(segments)
        for begin, end in cut_segment(segment.numel, _chunk_elems(segment, wire_bytes, bound_bytes))
    ]
    ranges.sort(key=lambda each: (ready_at(*each), -each[0], -each[1]))
    dealt = deal([end - begin for _, begin, end in ranges], placement.fractions)
    chunks = [
        Chunk(*each, hosts[host][number % len(hosts[host])])
        for number, (each, host) in enumerate(zip(ranges, dealt, strict=True))
    ]
    limits = {
        rank: in_flight_bytes(rate.link_bytes_per_s / len(ranks), wire_bytes)
        for ranks, rate in (() if is_local else zip(hosts, rates, strict=True))
        for rank in ranks
    }
    plan = ExchangePlan(
        nodes=topology.nodes,
        segments=tuple(segments),
        chunks=tuple(chunks),
        in_flight_bytes=limits,
        error_feedback=error_feedback,
        checksum=checksum,
    )
    return plan, placement


def _chunk_elems(segment: Segment, wire_bytes: int, bound_bytes: float) -> int:
    """Most elements of a segment's chunks."""
    itemsize = WIRE_DTYPES[segment.dtype]
    largest = max(payload_bytes(codec, segment.numel, segment.dtype) for codec in {*segment.push, segment.reply})
    stretch = min(_MOST_STRETCH, segment.numel * itemsize / largest)
    return int(min(bound_bytes, wire_bytes * stretch)) // itemsize
