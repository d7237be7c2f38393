"""The plan of a two-hop exchange: the gradient's chunks, their send order, their aggregators, and the codecs.

A *node* is a set of workers that share memory. They sum their gradients first, and one of them, the chunk's *delegate*,
sends the result. The chunk's *aggregator*, a server or a delegate, adds the nodes' parts in node order and responds
with the sum. The sum therefore depends neither on a chunk's placement nor on the arrival order.

If nodes share an uplink, a *relay* in each rack sums the rack's parts first, and the aggregator sums those of the
relays. In a *collective* plan every worker is a node, and MPI sums each chunk.

If the sum is pushed to the servers' optimizer, each chunk lies within a shard, and the member that pushes that shard is
the chunk's *owner*. In a *sharded* plan the owner is also the aggregator, and no other member gets the sum.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence

import msgspec

from hpcps.compression.encoder import fitting
from hpcps.core.codecs import NONE, CodecSpec

__all__ = ["ALIGN_ELEMS", "Chunk", "ExchangePlan", "Segment", "assign_chunks", "cut_segment"]

ALIGN_ELEMS = 256
"""Chunks start at multiples of the codec block size, so that no dense codec's result depends on the chunk size."""


class Segment(msgspec.Struct, frozen=True, kw_only=True):
    """A flat range of gradients with one dtype and one compression rule.

    Args:
        numel: elements, at least 1.
        dtype: float32 or float64.
        push: by node, the codec of the first hop.
        response: the codec of the second hop; all members decode the same payload.
    """

    numel: int
    dtype: str
    push: tuple[str, ...]
    response: str


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """Elements ``begin:end`` of a segment.

    Args:
        aggregator: the world rank that sums them; -1 in a collective plan.
        relays: the relay of each rack.
        owner: the world rank that pushes their shard; -1 if the sum is not pushed.
    """

    segment: int
    begin: int
    end: int
    aggregator: int = -1
    relays: tuple[int, ...] = ()
    owner: int = -1

    @property
    def numel(self) -> int:
        """The number of its elements."""
        return self.end - self.begin

    def delegate(self, ranks: Sequence[int], number: int) -> int:
        """Return the rank of a host that handles this chunk, given the chunk's number in the plan."""
        return self.owner if self.owner in ranks else ranks[number % len(ranks)]


class ExchangePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The plan that all ranks of an exchange agree on.

    Args:
        nodes: world ranks of the workers of each node, ascending.
        segments: the gradient.
        chunks: the chunks, in send order.
        in_flight_bytes: limit on the writes in flight, by world rank.
        error_feedback: each sender adds the previous step's compression error to a chunk.
        checksum: payloads carry a checksum.
        racks: the nodes of each rack; empty if there are no relays.
        is_collective: MPI sums all chunks.
        is_sharded: only its owner gets the sum of a chunk.
        wake_interval_s: see `Transport`; it applies to the workers.
    """

    nodes: tuple[tuple[int, ...], ...]
    segments: tuple[Segment, ...]
    chunks: tuple[Chunk, ...]
    in_flight_bytes: dict[int, int]
    error_feedback: bool = True
    checksum: bool = False
    racks: tuple[tuple[int, ...], ...] = ()
    is_collective: bool = False
    is_sharded: bool = False
    wake_interval_s: float = 0.0

    def first_hop(self, node: int, chunk: int) -> int:
        """World rank that a node pushes a chunk to."""
        if not self.racks:
            return self.chunks[chunk].aggregator
        return next(relay for relay, rack in zip(self.chunks[chunk].relays, self.racks, strict=True) if node in rack)

    def delegate(self, node: int, chunk: int) -> int:
        """World rank that sends and receives a chunk on behalf of a node."""
        return self.chunks[chunk].delegate(self.nodes[node], chunk)

    def node_of(self, rank: int) -> int:
        """The node of a worker."""
        return next(node for node, members in enumerate(self.nodes) if rank in members)

    def push_codec(self, chunk: Chunk, node: int) -> CodecSpec:
        """The codec in which a node pushes a chunk."""
        segment = self.segments[chunk.segment]
        return _codec(segment.push[node], chunk.numel, segment.dtype)

    def response_codec(self, chunk: Chunk) -> CodecSpec:
        """The codec of a chunk's sum. That of a sharded plan crosses no link."""
        segment = self.segments[chunk.segment]
        return NONE if self.is_sharded else _codec(segment.response, chunk.numel, segment.dtype)

    def parts(self, number: int, rank: int, *, as_relay: bool) -> dict[int, CodecSpec]:
        """The codec of each part of a chunk that a rank sums, by sender in summation order; empty if it sums none."""
        chunk = self.chunks[number]
        if len(self.nodes) == 1 or rank not in (chunk.relays if as_relay else (chunk.aggregator,)):
            return {}
        if chunk.relays and not as_relay:
            return dict.fromkeys(chunk.relays, self.response_codec(chunk))
        nodes = self.racks[chunk.relays.index(rank)] if as_relay else range(len(self.nodes))
        return {self.delegate(node, number): self.push_codec(chunk, node) for node in nodes}


@functools.lru_cache(maxsize=1024)
def _codec(text: str, numel: int, dtype: str) -> CodecSpec:
    return fitting(CodecSpec.parse(text), numel, dtype)


def cut_segment(numel: int, max_elems: int) -> Iterator[tuple[int, int]]:
    """Yield the (begin, end) of a segment's chunks: aligned, about equal, at most ``max_elems`` or one block long."""
    num_blocks = -(-numel // ALIGN_ELEMS)
    num_chunks = -(-num_blocks // max(1, max_elems // ALIGN_ELEMS))
    for number in range(num_chunks):
        begin, end = (num_blocks * each // num_chunks * ALIGN_ELEMS for each in (number, number + 1))
        yield begin, min(end, numel)


def assign_chunks(sizes: Sequence[int], fractions: Sequence[float]) -> list[int]:
    """Assign chunks to owners so that every prefix is split according to ``fractions``, which keeps all links busy.

    Source: R. Tijdeman, The chairman assignment problem, Discrete Mathematics 32 (1980); its greedy variant.
    """
    owners = [owner for owner, fraction in enumerate(fractions) if fraction > 0]
    credit = dict.fromkeys(owners, 0.0)
    assigned = []
    for size in sizes:
        for owner in owners:
            credit[owner] += fractions[owner] * size
        assigned.append(max(owners, key=credit.__getitem__))
        credit[assigned[-1]] -= size
    return assigned
