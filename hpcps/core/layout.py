"""The layout of a job as frozen values with a digest: roles, shards, routes and groups. The policies create them.

A flat space is the concatenation, in registration order, of the trainable tensors that have the same wire dtype, codec
rule, pinned server (usually none) and optimizer. A shard is one range of a flat space. It is the unit of all-reduce,
push, window, version and pull, so it is also the gradient bucket.

    tensors   |--a--|------b------|-c-|
    shards    |---0----|----1----|--2-|      pieces of shard 0: a[0:], b[:3]
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from hpcps.errors import PlanError

__all__ = ["Group", "Grouping", "Piece", "Roles", "Route", "Shard", "Space", "TensorSpec", "WIRE_DTYPES", "digest"]

WIRE_DTYPES = {"float32": 4, "float64": 8}
"""Item size in bytes of each dtype that gradients and parameters can have on the wire and on servers."""


class Space(NamedTuple):
    """Identifies a flat space: wire dtype, codec rule, pinned server or -1, and optimizer index."""

    dtype: str
    codec: str
    server: int
    part: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Roles:
    """World ranks of the servers and of the workers, each ascending. In a single-process job, rank 0 is both."""

    servers: tuple[int, ...]
    workers: tuple[int, ...]

    @property
    def is_single_process(self) -> bool:
        """True if one process is both server and worker."""
        return self.servers == self.workers

    def is_server(self, rank: int) -> bool:
        """True if the rank is a server."""
        return rank in self.servers


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorSpec:
    """One trainable tensor as the servers know it.

    Args:
        name: its first name in the model.
        numel: number of real elements (a complex element counts twice), may be 0.
        dtype: wire dtype, a key of ``WIRE_DTYPES``.
        param_group: index of the optimizer's parameter group.
        codec: the codec of its compression rule in canonical form (``str`` of a ``CodecSpec``), or ``auto``.
        server: index of the server that the user pinned it to; -1: any.
        part: index of the optimizer that updates it; a script may have several.
        shape: its shape if the optimizer needs the whole tensor; empty if it may be split anywhere.
        row_elems: elements for each index of its first dim, if it has several dims; else 0.
    """

    name: str
    numel: int
    dtype: str
    param_group: int
    codec: str = "none"
    server: int = -1
    part: int = 0
    shape: tuple[int, ...] = ()
    row_elems: int = 0

    @property
    def space(self) -> Space:
        """The flat space that contains the tensor."""
        return Space(self.dtype, self.codec, self.server, self.part)


@dataclass(frozen=True, slots=True, kw_only=True)
class Piece:
    """Elements ``start:stop`` of a tensor, stored at ``offset`` in a shard."""

    tensor: int
    start: int
    stop: int
    offset: int

    @property
    def numel(self) -> int:
        """Elements in the piece."""
        return self.stop - self.start


@dataclass(frozen=True, slots=True, kw_only=True)
class Shard:
    """One range of a flat space.

    Args:
        key: index of the shard in its route.
        server: index among the servers (not a world rank).
        dtype: wire dtype.
        begin: first element in its flat space.
        numel: elements, at least 1.
        pieces: the parts of tensors in the range, by ascending offset.
        codec: the compression rule of its flat space, see ``TensorSpec``.
        pinned: the user chose its server, so it never migrates.
        epoch: the route epoch in which it was placed on this server.
        part: index of the optimizer that updates it.
    """

    key: int
    server: int
    dtype: str
    begin: int
    numel: int
    pieces: tuple[Piece, ...]
    codec: str = "none"
    pinned: bool = False
    epoch: int = 0
    part: int = 0

    @property
    def space(self) -> Space:
        """The flat space that contains the shard."""
        return Space(self.dtype, self.codec, self.server if self.pinned else -1, self.part)

    @property
    def itemsize(self) -> int:
        """Bytes of one element."""
        return WIRE_DTYPES[self.dtype]

    @property
    def num_bytes(self) -> int:
        """Bytes of the whole shard."""
        return self.numel * self.itemsize


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """Which server holds which shard. ``shards[k].key == k``."""

    epoch: int
    num_servers: int
    shards: tuple[Shard, ...]

    def __post_init__(self) -> None:
        for index, shard in enumerate(self.shards):
            if shard.key != index or not 0 <= shard.server < self.num_servers:
                raise PlanError(
                    f"cannot build a route: shard {index} has key {shard.key} on server"
                    f" {shard.server} of {self.num_servers}; keys count from 0, servers lie in range"
                )

    def with_shard_on(self, key: int, *, server: int, epoch: int) -> Route:
        """A copy of the route with one shard on another server."""
        shards = list(self.shards)
        shards[key] = dataclasses.replace(shards[key], server=server, epoch=epoch)
        return Route(epoch=max(epoch, self.epoch), num_servers=self.num_servers, shards=tuple(shards))

    def shards_of(self, server: int) -> tuple[Shard, ...]:
        """The shards of one server, in key order."""
        return tuple(shard for shard in self.shards if shard.server == server)


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Workers that step together. ``workers`` are world ranks in ascending order."""

    index: int
    workers: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class Grouping:
    """A partition of the workers into groups. A new grouping has the next generation.

    ``period`` is the number of local steps between two pushes of a shard; 0 for one group, or if groups push gradients.
    """

    generation: int
    groups: tuple[Group, ...]
    period: int = 0

    @classmethod
    def of(cls, ranks: Iterable[Iterable[int]], *, generation: int, period: int = 0) -> Grouping:
        """Number groups of world ranks in the given order."""
        groups = tuple(Group(index=index, workers=tuple(workers)) for index, workers in enumerate(ranks))
        return cls(generation=generation, groups=groups, period=period)

    @property
    def ranks(self) -> tuple[tuple[int, ...], ...]:
        """The workers of each group."""
        return tuple(group.workers for group in self.groups)

    def group_of(self, rank: int) -> Group:
        """The group of a worker.

        Raises:
            PlanError: the rank is in no group.
        """
        if rank in self._by_rank:
            return self._by_rank[rank]
        raise PlanError(
            f"cannot find the group of rank {rank}: generation {self.generation} has"
            f" {[group.workers for group in self.groups]}; the rank is not a worker",
            rank=rank,
        )

    @cached_property
    def _by_rank(self) -> dict[int, Group]:
        return {rank: group for group in self.groups for rank in group.workers}


def digest(value: Route | Grouping | Roles) -> str:
    """Hash a layout so that ranks can compare it."""
    text = json.dumps(dataclasses.asdict(value), sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
