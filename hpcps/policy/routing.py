"""Splits the model into shards and chooses their initial servers. `hpcps.policy.rebalance` migrates them later."""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Iterator, Sequence
from dataclasses import KW_ONLY, dataclass, replace

from hpcps.core.layout import WIRE_DTYPES, Piece, Route, Shard, Space, TensorSpec
from hpcps.core.units import KiB, MiB, format_bytes
from hpcps.errors import ConfigError, DataError, PlanError

__all__ = ["HELD_COPIES", "MAX_OWNERS", "PlaceShards", "even_rates", "shard_size", "usable_rates"]

MIN_SPREAD_BYTES = 64 * KiB
"""Shards are not cut below this size just to give every server one, because message latency would dominate."""

SIMILAR_FACTOR = 1.25
"""Servers within this factor of the fastest count as equal; measurements of identical servers on a busy host differ
that much.
"""

HELD_COPIES = 6
"""Peak server memory of a shard, in multiples of its size: values, two moments, a window's sum, an incoming gradient,
and older values that are still being sent.
"""

SHARDS_PER_SERVER = 4
"""Minimum number of shards per server, so that migration can shift a part of its load."""
SHARDS_PER_WORKER = 2
"""Minimum number of shards per worker over a network, so that the hops of different shards overlap."""
SMALLEST_BYTES = 256 * KiB
"""Lower bound on `shard_size`, because every shard has a fixed cost."""
LARGEST_BYTES = 32 * MiB
"""Upper bound on `shard_size`. These four limits were measured on one host and over links of 1 Gb/s."""
MAX_OWNERS = 8
"""Further workers add no shards: each worker handles every shard, so its messages would grow with the world."""
SHARD_S = 4e-4
"""Fixed cost of a shard over a network."""


def even_rates(rates: Sequence[float]) -> list[float]:
    """Remove measurement noise from server rates.

    Starting with the fastest server, all servers within a factor of 1.25 form a class and get its mean rate.
    """
    even = [0.0] * len(rates)
    left = sorted(range(len(rates)), key=lambda server: (-rates[server], server))
    while left:
        similar = [server for server in left if rates[server] * SIMILAR_FACTOR >= rates[left[0]]]
        for server in similar:
            even[server] = sum(rates[each] for each in similar) / len(similar)
        left = left[len(similar) :]
    return even


def usable_rates(rates: Sequence[float], link_bytes_per_s: float) -> list[float]:
    """Limit server rates to the slowest link, 0 on one host: behind it, a faster CPU is no reason to send more."""
    return [min(rate, link_bytes_per_s or rate) for rate in rates]


def shard_size(model_bytes: int, *, num_workers: int, num_servers: int, link_bytes_per_s: float = 0.0) -> int:
    """Return the maximum shard size in bytes, so that every worker has a shard to push and servers can rebalance.

    On one host, more shards only add overhead. Over a network, hops are pipelined, so each worker gets several. Filling
    the pipeline takes time proportional to the shard size, and each shard costs SHARD_S; the total is smallest when the
    two terms are equal.

    Args:
        model_bytes: total size of all shards.
        num_workers: number of workers that should own shards.
        num_servers: number of servers.
        link_bytes_per_s: slowest link, 0 on one host; rounded to a power of ten so that runs are repeatable.
    """
    for_each_worker = 1
    if link_bytes_per_s > 0:
        rate = 10.0 ** round(math.log10(link_bytes_per_s))
        wanted = math.sqrt(model_bytes / (rate * SHARD_S))
        for_each_worker = max(SHARDS_PER_WORKER, math.ceil(wanted / num_workers))
    num_shards = max(for_each_worker * num_workers, SHARDS_PER_SERVER * num_servers)
    return min(LARGEST_BYTES, max(SMALLEST_BYTES, -(-model_bytes // num_shards)))


@dataclass(frozen=True)
class PlaceShards:
    """Split the flat space of each wire dtype, codec rule and pinned server into shards, and place them on servers.

    Small tensors share a shard and large ones are split. The shards of a space are equal to within one element. Every
    shard is pushed once per step, so its load is its size. Pinned shards are placed first, then the others from largest
    to smallest, each on the server that would finish it first.

    Source: R. L. Graham, SIAM J. Appl. Math. 17 (1969), longest first; for heterogeneous speeds T. Gonzalez, O. Ibarra,
        S. Sahni, SIAM J. Comput. 6 (1977): within a factor of 2 of the optimum, in practice much closer.

    Args:
        num_servers: the number of servers, at least 1; may exceed the number of shards.
        shard_bytes: maximum shard size, at least one element.
        rates: each server's bytes per second, above 0; rates within a factor of 1.25 count as equal. Empty: all equal.
        servers: the servers that hold unpinned shards; empty: all.
        memory: bytes available on each server, 0: unknown; empty: all unknown.
        held_copies: server memory of a shard, in multiples of its size.

    Raises:
        ConfigError: ``servers`` names a server that does not exist.
    """

    num_servers: int
    _: KW_ONLY
    shard_bytes: int
    rates: Sequence[float] = ()
    servers: Sequence[int] = ()
    memory: Sequence[int] = ()
    held_copies: int = HELD_COPIES

    def __post_init__(self) -> None:
        if not all(0 <= server < self.num_servers for server in self.servers):
            raise ConfigError(
                f"cannot accept routing.servers: got {list(self.servers)}, need numbers from 0 to"
                f" {self.num_servers - 1}; correct it or raise server_num"
            )

    def decide(self, tensors: Sequence[TensorSpec]) -> Route:
        """Build the route of epoch 0.

        Keys are ordered by the first tensor of each shard. Backward produces gradients roughly in reverse tensor order,
        so shards complete from the last key to the first.

        Args:
            tensors: the model's trainable tensors in registration order.

        Raises:
            DataError: a tensor is pinned to a nonexistent server.
            PlanError: no server has enough memory for a shard.
        """
        for spec in tensors:
            if spec.server >= self.num_servers:
                raise DataError(
                    f"cannot route tensor {spec.name!r}: got server {spec.server}, need one below {self.num_servers};"
                    " correct the sharding function"
                )
        spaces = {spec.space for spec in tensors}
        shards = [shard for space in spaces for shard in self._split(tensors, space)]
        shards.sort(key=lambda shard: (shard.pieces[0].tensor, shard.begin))
        rates = even_rates(self.rates or [1.0] * self.num_servers)
        free = [each or math.inf for each in self.memory or [0] * self.num_servers]
        loads = [0] * self.num_servers
        for key, shard in sorted(enumerate(shards), key=lambda each: (not each[1].pinned, -each[1].num_bytes)):
            size = shard.num_bytes
            asked = [shard.server] if shard.pinned else sorted(self.servers) or range(self.num_servers)
            roomiest = max(asked, key=free.__getitem__)
            if (need := size * self.held_copies) > free[roomiest]:
                raise PlanError(
                    f"cannot place shard {key} (from tensor {tensors[shard.pieces[0].tensor].name!r}): needs"
                    f" {format_bytes(need)} for {format_bytes(size)} of values, most free is"
                    f" {format_bytes(int(free[roomiest]))} (server {roomiest}); give the servers more memory, or raise"
                    " server_num",
                    key=key,
                )
            server = min(asked, key=lambda each: (need > free[each], (loads[each] + size) / rates[each]))
            loads[server] += size
            free[server] -= need
            shards[key] = replace(shard, key=key, server=server)
        return Route(epoch=0, num_servers=self.num_servers, shards=tuple(shards))

    def _bounds(self, starts: Sequence[int], space: Space, *, may_split: bool) -> list[int]:
        """Return the shard boundaries of a space, given the start of each of its tensors and the end of the last."""
        numel, itemsize = starts[-1], WIRE_DTYPES[space.dtype]
        most = self.shard_bytes // itemsize
        if may_split:  # the fewest shards that the size limit allows, but one per server if they stay large enough
            by_spread = min(1 if space.server >= 0 else self.num_servers, numel * itemsize // MIN_SPREAD_BYTES)
            num_shards = max(-(-numel // most), by_spread, 1)
            return sorted({numel * shard // num_shards for shard in range(num_shards + 1)})
        bounds = [0]
        for start, end in itertools.pairwise(starts):
            if bounds[-1] < start and end - bounds[-1] > most:
                bounds.append(start)
        return sorted({*bounds, numel})

    def _split(self, tensors: Sequence[TensorSpec], space: Space) -> Iterator[Shard]:
        """Yield the shards of one space. Their keys, and the servers of those that are not pinned, are still 0."""
        indices = [index for index, spec in enumerate(tensors) if spec.space == space]
        starts = list(itertools.accumulate((tensors[index].numel for index in indices), initial=0))
        bounds = self._bounds(starts, space, may_split=not any(tensors[index].shape for index in indices))
        for begin, end in itertools.pairwise(bounds):
            pieces = []
            for at in range(bisect.bisect_right(starts, begin) - 1, bisect.bisect_left(starts, end)):
                first, last = max(begin, starts[at]) - starts[at], min(end, starts[at + 1]) - starts[at]
                if first < last:
                    pieces.append(Piece(tensor=indices[at], start=first, stop=last, offset=starts[at] + first - begin))
            yield Shard(
                key=0,
                server=max(0, space.server),
                dtype=space.dtype,
                begin=begin,
                numel=end - begin,
                pieces=tuple(pieces),
                codec=space.codec,
                pinned=space.server >= 0,
                part=space.part,
            )
