"""The plan of a two-hop exchange: how the gradient is cut, in which order chunks leave, who sums each, and the codecs.

A *node* is a set of workers that share memory. They add up their gradients first, and one of them, the chunk's
*delegate*, speaks for the node. The chunk's *aggregator*, a server or a delegate, adds the nodes' parts in node order
and replies with the sum. So the sum depends neither on where a chunk is placed nor on when its parts arrive.

Where nodes share an uplink, a *relay* of each rack adds the rack's parts first, and the aggregator those of the relays.
In a *collective* plan every worker is a node, and MPI sums each chunk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

__all__ = ["ALIGN_ELEMS", "Chunk", "ExchangePlan", "Segment", "cut_segment", "deal"]

ALIGN_ELEMS = 256
"""Chunks begin at multiples of the codecs' block, so that no dense codec's result depends on the chunk size."""


class Segment(msgspec.Struct, frozen=True, kw_only=True):
    """A flat range of gradients with one dtype and one compression rule.

    Args:
        numel: elements, at least 1.
        dtype: float32 or float64.
        push: by node, the codec of the first hop.
        reply: the codec of the second hop; all members decode the same payload.
    """

    numel: int
    dtype: str
    push: tuple[str, ...]
    reply: str


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """Elements ``begin:end`` of a segment, the world rank that sums them (-1: MPI), and the relay of each rack."""

    segment: int
    begin: int
    end: int
    aggregator: int
    relays: tuple[int, ...] = ()


class ExchangePlan(msgspec.Struct, frozen=True, kw_only=True):
    """What all ranks of an exchange agree on.

    Args:
        nodes: world ranks of the workers of each node, ascending.
        segments: the gradient.
        chunks: in the order in which they leave.
        in_flight_bytes: by world rank, how much of its writes may be in flight.
        error_feedback: each sender adds to a chunk what its codec left out of the last one.
        checksum: payloads carry a checksum.
        racks: the nodes of each; empty: there are no relays.
        one_sided: what workers push to servers goes through windows.
        is_collective: MPI sums all chunks.
    """

    nodes: tuple[tuple[int, ...], ...]
    segments: tuple[Segment, ...]
    chunks: tuple[Chunk, ...]
    in_flight_bytes: dict[int, int]
    error_feedback: bool = True
    checksum: bool = False
    racks: tuple[tuple[int, ...], ...] = ()
    one_sided: bool = False
    is_collective: bool = False

    def is_put(self, source: int, target: int) -> bool:
        """Whether a push from one rank to another is one-sided."""
        return self.one_sided and self._works(source) and not self._works(target)

    def _works(self, rank: int) -> bool:
        return any(rank in node for node in self.nodes)

    def first_hop(self, node: int, chunk: int) -> int:
        """World rank that a node pushes a chunk to."""
        if not self.racks:
            return self.chunks[chunk].aggregator
        return next(relay for relay, rack in zip(self.chunks[chunk].relays, self.racks, strict=True) if node in rack)

    def delegate(self, node: int, chunk: int) -> int:
        """World rank that speaks for a node about a chunk."""
        return self.nodes[node][chunk % len(self.nodes[node])]

    def node_of(self, rank: int) -> int:
        """The node of a worker."""
        return next(node for node, members in enumerate(self.nodes) if rank in members)

    def aggregated_by(self, rank: int) -> list[int]:
        """Numbers of the chunks that a rank sums over the nodes; none where there is one node."""
        return [number for number, chunk in enumerate(self.chunks) if chunk.aggregator == rank and len(self.nodes) > 1]


def cut_segment(numel: int, most_elems: int) -> Iterator[tuple[int, int]]:
    """Begin and end of the chunks of a segment: aligned, about equal, and no longer than allowed or one block."""
    num_blocks = -(-numel // ALIGN_ELEMS)
    num_chunks = -(-num_blocks // max(1, most_elems // ALIGN_ELEMS))
    for number in range(num_chunks):
        begin, end = (num_blocks * each // num_chunks * ALIGN_ELEMS for each in (number, number + 1))
        yield begin, min(end, numel)


def deal(sizes: Sequence[int], fractions: Sequence[float]) -> list[int]:
    """Give each chunk to a taker so that every prefix is shared as the fractions say: all links are busy all the time.

    Source: R. Tijdeman, The chairman assignment problem, Discrete Mathematics 32 (1980); its greedy variant.
    """
    takers = [taker for taker, fraction in enumerate(fractions) if fraction > 0]
    credit = dict.fromkeys(takers, 0.0)
    dealt = []
    for size in sizes:
        for taker in takers:
            credit[taker] += fractions[taker] * size
        dealt.append(max(takers, key=credit.__getitem__))
        credit[dealt[-1]] -= size
    return dealt
