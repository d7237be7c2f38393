"""Splits the model into shards and chooses their initial servers. `hpcps.policy.rebalance` migrates them later."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from hpcps.core.layout import WIRE_DTYPES, Piece, Route, Shard, Space, TensorSpec
from hpcps.core.units import KiB, MiB, format_bytes
from hpcps.errors import ConfigError, DataError, PlanError

__all__ = ["HELD_COPIES", "MAX_OWNERS", "PlaceShards", "even_rates", "shard_size"]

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

    def __init__(
        self,
        num_servers: int,
        *,
        shard_bytes: int,
        rates: Sequence[float] = (),
        servers: Sequence[int] = (),
        memory: Sequence[int] = (),
        held_copies: int = HELD_COPIES,
    ) -> None:
        if not all(0 <= server < num_servers for server in servers):
            raise ConfigError(
                f"cannot accept routing.servers: got {list(servers)}, need numbers from 0 to {num_servers - 1};"
                " correct it or raise server_num"
            )
        self._num_servers = num_servers
        self._shard_bytes = shard_bytes
        self._rates = even_rates(rates) if rates else [1.0] * num_servers
        self._servers = sorted(servers) or list(range(num_servers))
        self._memory = list(memory) or [0] * num_servers
        self._held_copies = held_copies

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
            if spec.server >= self._num_servers:
                raise DataError(
                    f"cannot route tensor {spec.name!r}: got server {spec.server}, need one below {self._num_servers};"
                    " correct the sharding function"
                )
        spaces = sorted({spec.space for spec in tensors})
        unplaced = [shard for space in spaces for shard in self._split(tensors, space)]
        unplaced.sort(key=lambda shard: (shard.pieces[0].tensor, shard.space, shard.begin))
        servers = self._assign(unplaced, tensors)
        shards = tuple(replace(shard, key=key, server=servers[key]) for key, shard in enumerate(unplaced))
        return Route(epoch=0, num_servers=self._num_servers, shards=shards)

    def _num_shards(self, numel: int, itemsize: int, *, chosen: bool) -> int:
        """Return the fewest shards that the size limit allows, but one per server if they stay large enough."""
        by_limit = -(-numel // (self._shard_bytes // itemsize))
        num_servers = 1 if chosen else self._num_servers
        by_spread = min(num_servers, numel * itemsize // MIN_SPREAD_BYTES)
        return max(by_limit, by_spread)

    def _bounds(self, specs: Sequence[TensorSpec], space: Space) -> list[int]:
        """Return the shard boundaries of a space; they fall between tensors if those must not be split."""
        numel = sum(spec.numel for spec in specs)
        itemsize = WIRE_DTYPES[space.dtype]
        if not any(spec.shape for spec in specs):
            num_shards = self._num_shards(numel, itemsize, chosen=space.server >= 0)
            return [numel * shard // num_shards for shard in range(num_shards + 1)] if num_shards else [0]
        bounds = [0]
        position = 0
        for spec in specs:
            if bounds[-1] < position and position + spec.numel - bounds[-1] > self._shard_bytes // itemsize:
                bounds.append(position)
            position += spec.numel
        return [*bounds, position] if position else [0]

    def _split(self, tensors: Sequence[TensorSpec], space: Space) -> list[Shard]:
        """Return the shards of one space. Their keys, and the servers of those that are not pinned, are still 0."""
        bounds = self._bounds([spec for spec in tensors if spec.space == space], space)
        cut: list[list[Piece]] = [[] for _ in bounds[1:]]
        position = 0
        shard = 0
        for index, spec in enumerate(tensors):
            start = 0
            while spec.space == space and start < spec.numel:
                stop = min(spec.numel, start + bounds[shard + 1] - position)
                cut[shard].append(Piece(tensor=index, start=start, stop=stop, offset=position - bounds[shard]))
                position += stop - start
                start = stop
                shard += position == bounds[shard + 1]
        return [
            Shard(
                key=0,
                server=max(0, space.server),
                dtype=space.dtype,
                begin=bounds[shard],
                numel=sum(piece.numel for piece in pieces),
                pieces=tuple(pieces),
                codec=space.codec,
                pinned=space.server >= 0,
                part=space.part,
            )
            for shard, pieces in enumerate(cut)
        ]

    def _assign(self, shards: Sequence[Shard], tensors: Sequence[TensorSpec]) -> list[int]:
        """Return the server of each shard: pinned shards first, then largest first; ties by key and by server."""
        sizes = [shard.num_bytes for shard in shards]
        loads = [0] * self._num_servers
        servers = [0] * len(sizes)

        def free(server: int) -> int:
            return self._memory[server] - loads[server] * self._held_copies

        for key in sorted(range(len(sizes)), key=lambda key: (not shards[key].pinned, -sizes[key], key)):
            need = sizes[key] * self._held_copies
            asked = [shards[key].server] if shards[key].pinned else self._servers
            candidates = [server for server in asked if self._memory[server] == 0 or need <= free(server)]
            if not candidates:
                most, server = max((free(server), -server) for server in asked)
                name = tensors[shards[key].pieces[0].tensor].name
                raise PlanError(
                    f"cannot place shard {key} (from tensor {name!r}): needs {format_bytes(need)} for"
                    f" {format_bytes(sizes[key])} of values, most free is {format_bytes(most)} (server {-server});"
                    " give the servers more memory, or raise server_num",
                    key=key,
                )
            server = min(candidates, key=lambda server: ((loads[server] + sizes[key]) / self._rates[server], server))
            servers[key] = server
            loads[server] += sizes[key]
        return servers
