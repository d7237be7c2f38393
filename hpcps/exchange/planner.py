"""Builds an `ExchangePlan` from measured rates, codecs and the order of the backward pass. Pure.

The gradient is split into chunks, so that its transfer overlaps with backward and the two hops overlap with each other.
The slowest link determines their size, and they are sent in the order in which backward completes them.
`place_in_racks` gives each host a fraction of the summation, and the chunks are assigned to the hosts in these
proportions. A plan is static: other rates or codecs need a new one.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from hpcps.core.codecs import CodecSpec
from hpcps.core.layout import WIRE_DTYPES
from hpcps.core.units import KiB, MiB
from hpcps.exchange.plan import Chunk, ExchangePlan, Segment, assign_chunks, cut_segment
from hpcps.policy.chunk_placement import (
    HostRates,
    Placement,
    Volume,
    in_flight_bytes,
    place_chunks,
    plan_chunk_bytes,
    wake_interval_s,
)
from hpcps.policy.paths import MARGIN_FRAC
from hpcps.policy.racks import MAX_FAN_IN, RackPlacement, place_in_racks

__all__ = [
    "Topology",
    "find_topology",
    "group_topology",
    "make_collective_plan",
    "make_plan",
    "payload_bytes",
    "volume_of",
]

_LOCAL_BYTES = MiB
"""Chunk size within one node: the parts stay in cache between the sum and the copies."""
_MIN_LOCAL_BYTES = 512 * KiB
"""With one node, announcing a smaller chunk during backward costs more than summing it afterwards."""
_MIN_PAYLOAD_BYTES = 32 * KiB
_CHUNKS_PER_HOST = 6
"""A small gradient is split finer than the link requires, down to the size above, so that every host gets its fraction.
Compression gives fewer chunks of the same payload size: an uneven split costs time per byte, and CPU time is per
message.
"""
_MAX_STRETCH = 4
"""Maximum ratio of a compressed chunk's elements to an uncompressed one's; larger chunks wait for too many layers."""
_NUM_BUCKETS, _MIN_BUCKET_BYTES, _MAX_BUCKET_BYTES = 16, 256 * KiB, 25 * MiB
"""Buckets of a collective plan. They depend only on the model, because MPI's rounding depends on bucket boundaries."""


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
    """Group ranks by shared memory. A server on a host with workers adds no link, so it is omitted.

    With ``is_for_sums``, all servers are omitted if the workers share one host.
    """
    hosts: dict[int, list[int]] = {}
    for rank in workers:
        hosts.setdefault(memory_of(rank), []).append(rank)
    server_hosts: dict[int, list[int]] = {}
    for rank in sorted(servers):
        if memory_of(rank) not in hosts and (len(hosts) > 1 or not is_for_sums):
            server_hosts.setdefault(memory_of(rank), []).append(rank)
    return Topology(nodes=tuple(map(tuple, hosts.values())), servers=tuple(map(tuple, server_hosts.values())))


def group_topology(
    groups: Sequence[Sequence[int]], index: int, servers: Collection[int], memory_of: Callable[[int], int]
) -> Topology:
    """Return the topology of one of some groups.

    A rank follows one plan at a time, so the server hosts are divided among the groups that span hosts.
    """
    nodes = [find_topology(group, (), memory_of).nodes for group in groups]
    spanning = [number for number, own in enumerate(nodes) if len(own) > 1]
    hosts = find_topology([rank for group in groups for rank in group], servers, memory_of).servers
    assigned = hosts[spanning.index(index) :: len(spanning)] if index in spanning else ()
    return Topology(nodes=nodes[index], servers=assigned)


def payload_bytes(codec: str, numel: int, dtype: str) -> int:
    """Return the payload size of ``numel`` elements, capped at their uncompressed size."""
    itemsize = WIRE_DTYPES[dtype]
    return min(numel * itemsize, CodecSpec.parse(codec).wire_bytes(numel, itemsize))


def volume_of(segments: Sequence[Segment], num_nodes: int) -> Volume:
    """Return the raw, push and response sizes of the segments."""
    return Volume(
        raw_bytes=sum(each.numel * WIRE_DTYPES[each.dtype] for each in segments),
        push_bytes=tuple(
            sum(payload_bytes(each.push[node], each.numel, each.dtype) for each in segments)
            for node in range(num_nodes)
        ),
        response_bytes=sum(payload_bytes(each.response, each.numel, each.dtype) for each in segments),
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
    shards: Sequence[Chunk] = (),
    is_sharded: bool = False,
) -> tuple[ExchangePlan, Placement]:
    """Split the segments into chunks, order them, and assign an aggregator to each.

    Args:
        topology: the participating ranks.
        rates: the rates of its hosts; unused if there is one node.
        segments: the gradient with its codecs.
        ready_at: maps (segment, begin, end) to a key that increases with the time at which that range is ready.
        most_bytes: maximum uncompressed chunk size; 0 for no limit.
        error_feedback: see `ExchangePlan`.
        checksum: see `ExchangePlan`.
        shards: the range, key and owner of every shard, if the sum is pushed.
        is_sharded: see `ExchangePlan`.
    """
    hosts = topology.hosts
    volume = volume_of(segments, len(topology.nodes))
    is_local = len(topology.nodes) == 1
    if is_local or not segments:
        placement = Placement(fractions=(1.0, *[0.0] * (len(hosts) - 1)), seconds=0.0)
        wire_bytes = _LOCAL_BYTES
    else:
        placement = _place_on_owners(rates, volume) if is_sharded else _place_sums(rates, volume)
        wire_bytes = plan_chunk_bytes(
            min(_bottleneck_rate(rates, host, placement) for host in range(len(topology.nodes)))
        )
    spread = len(hosts[0]) if is_local else _CHUNKS_PER_HOST * min(len(hosts), MAX_FAN_IN)
    min_bytes = _MIN_LOCAL_BYTES if is_local else _MIN_PAYLOAD_BYTES
    whole_bytes = max(volume.raw_bytes, min_bytes) if is_local else volume.raw_bytes  # `_cut` rounds sizes down
    spread_bytes = max(min_bytes, -(-volume.raw_bytes // spread))
    chunks = _cut(segments, shards, min(wire_bytes, spread_bytes), most_bytes or whole_bytes, ready_at)
    chunks = (
        [replace(each, aggregator=each.owner) for each in chunks] if is_sharded else _place(chunks, hosts, placement)
    )
    racks = placement.racks if isinstance(placement, RackPlacement) else ()
    plan = ExchangePlan(
        nodes=topology.nodes,
        segments=tuple(segments),
        chunks=tuple(chunks),
        in_flight_bytes={} if is_local else _write_limits(hosts, rates, placement, wire_bytes),
        error_feedback=error_feedback,
        checksum=checksum,
        racks=tuple(tuple(host for host in rack if host < len(topology.nodes)) for rack in racks),
        is_sharded=is_sharded,
        wake_interval_s=0.0 if is_local else wake_interval_s(max(each.link_bytes_per_s for each in rates)),
    )
    return plan, placement


def make_collective_plan(
    workers: Sequence[int],
    segments: Sequence[Segment],
    *,
    ready_at: Callable[[int, int, int], int],
    most_bytes: int = 0,
    shards: Sequence[Chunk] = (),
    is_sharded: bool = False,
) -> ExchangePlan:
    """Split uncompressed segments into ordered buckets for MPI. See `make_plan` for the arguments."""
    wanted = max(_MIN_BUCKET_BYTES, -(-volume_of(segments, 0).raw_bytes // _NUM_BUCKETS))
    size = min(wanted, most_bytes or _MAX_BUCKET_BYTES)
    return ExchangePlan(
        nodes=tuple((rank,) for rank in workers),
        segments=tuple(replace(each, push=("none",) * len(workers)) for each in segments),
        chunks=tuple(_cut(segments, shards, size, size, ready_at)),
        in_flight_bytes={},
        is_collective=True,
        is_sharded=is_sharded,
    )


def _cut(
    segments: Sequence[Segment],
    shards: Sequence[Chunk],
    wire_bytes: float,
    bound_bytes: float,
    ready_at: Callable[[int, int, int], int],
) -> list[Chunk]:
    """Split the shards, or else the segments, into chunks without aggregators, in send order."""
    max_elems = [_chunk_elems(segment, wire_bytes, bound_bytes) for segment in segments]
    chunks = [
        replace(whole, begin=whole.begin + begin, end=whole.begin + end)
        for whole in shards or [Chunk(number, 0, segment.numel) for number, segment in enumerate(segments)]
        for begin, end in cut_segment(whole.end - whole.begin, max_elems[whole.segment])
    ]
    return sorted(chunks, key=lambda each: (ready_at(each.segment, each.begin, each.end), -each.segment, -each.begin))


def _place(chunks: Sequence[Chunk], hosts: Sequence[tuple[int, ...]], placement: Placement) -> list[Chunk]:
    """Give each chunk its aggregator and its relays."""
    if not isinstance(placement, RackPlacement):
        ranks = _assign_ranks(chunks, hosts, placement.fractions)
        return [replace(each, aggregator=rank) for each, rank in zip(chunks, ranks, strict=True)]
    weights = np.array(placement.fractions) * len(placement.racks)
    by_rack = [
        _assign_ranks(chunks, [hosts[host] for host in rack], weights[list(rack)].tolist()) for rack in placement.racks
    ]
    racks = assign_chunks([each.end - each.begin for each in chunks], placement.rack_fractions)
    assigned = zip(chunks, zip(*by_rack, strict=True), racks, strict=True)
    return [replace(each, aggregator=relays[rack], relays=relays) for each, relays, rack in assigned]


def _place_sums(rates: Sequence[HostRates], volume: Volume) -> Placement:
    """Two nodes each send one gradient wherever it is summed, so a server that saves no time only adds traffic."""
    placement = place_in_racks(rates, volume)
    if len(volume.push_bytes) > 2 or isinstance(placement, RackPlacement):
        return placement
    direct = place_chunks(rates[:2], volume)
    if direct.seconds > (1 + MARGIN_FRAC) * placement.seconds:
        return placement
    return Placement(fractions=(*direct.fractions, *[0.0] * (len(rates) - 2)), seconds=direct.seconds)


def _place_on_owners(rates: Sequence[HostRates], volume: Volume) -> Placement:
    """Describe a sharded plan: each node sends all but its own part, once."""
    own_frac = 1 / len(rates)
    slowest = min(min(each.link_bytes_per_s, each.uplink_bytes_per_s) for each in rates)
    return Placement(fractions=(own_frac,) * len(rates), seconds=(1 - own_frac) * max(volume.push_bytes) / slowest)


def _assign_ranks(chunks: Sequence[Chunk], hosts: Sequence[tuple[int, ...]], fractions: Sequence[float]) -> list[int]:
    """Assign a rank to each chunk; on a node of workers that is the chunk's delegate."""
    assigned = assign_chunks([each.end - each.begin for each in chunks], fractions)
    return [chunks[number].delegate(hosts[host], number) for number, host in enumerate(assigned)]


def _write_limits(
    hosts: Sequence[tuple[int, ...]], rates: Sequence[HostRates], placement: Placement, wire_bytes: int
) -> dict[int, int]:
    """Return the bytes that each rank keeps in flight. Ranks share their host's link, and hosts their rack's uplink."""
    racks = placement.racks if isinstance(placement, RackPlacement) else ()
    sharing = {host: len(rack) for rack in racks for host in rack}
    return {
        rank: in_flight_bytes(_bottleneck_rate(rates, host, placement, sharing.get(host, 1)) / len(ranks), wire_bytes)
        for host, ranks in enumerate(hosts)
        for rank in ranks
    }


def _bottleneck_rate(rates: Sequence[HostRates], host: int, placement: Placement, num_sharing: int = 1) -> float:
    """Return the bytes per second of the slowest link that a host's pushes cross, of an uplink its part."""
    own = rates[host]
    uplink = own.uplink_bytes_per_s / num_sharing if isinstance(placement, RackPlacement) else math.inf
    return min(own.link_bytes_per_s, uplink)


def _chunk_elems(segment: Segment, wire_bytes: float, bound_bytes: float) -> int:
    """Return the maximum number of elements in a chunk of the segment."""
    itemsize = WIRE_DTYPES[segment.dtype]
    largest = max(payload_bytes(codec, segment.numel, segment.dtype) for codec in {*segment.push, segment.response})
    stretch = min(_MAX_STRETCH, segment.numel * itemsize / largest)
    return int(min(bound_bytes, wire_bytes * stretch)) // itemsize
