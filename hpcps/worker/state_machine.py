"""The worker's half of the protocol: its clocks, the parameter versions in use, and the responses received.

A *clock* counts a group's steps, and a *version* counts a shard's updates on its server. Each push carries the group's
clock and the version that its gradient was computed on. From these the server detects duplicates and measures
staleness. The response repeats the clock, so the newest clock per shard tells whether a step has all its responses.
This module holds no arrays and sends nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from hpcps.core.layout import Group, Shard
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import CURRENT, Kind, PushHeader, ResponseHeader

__all__ = ["WorkerProtocol", "owner_of"]


def owner_of(shard: Shard, group: Group) -> int:
    """Return the world rank of the member that pushes a shard for its group; shards are assigned round-robin."""
    return group.workers[shard.key % len(group.workers)]


class WorkerProtocol:
    """The clocks and versions of one worker.

    Args:
        rank: the world rank.
        num_keys: the number of shards.
        parts: the optimizer index of each shard; empty for a single optimizer. Each optimizer has its own clock.
        num_parts: the number of optimizers, including those without shards; 0 to infer it from ``parts``.
    """

    def __init__(self, rank: int, *, num_keys: int, parts: Sequence[int] = (), num_parts: int = 0) -> None:
        self.rank = rank
        self._optimizers = list(parts) or [0] * num_keys
        self._num_optimizers = num_parts or 1 + max(self._optimizers, default=0)
        self._parts = self._optimizers
        """The index in ``clocks`` of each shard."""
        self.clocks = [0] * self._num_optimizers
        """Steps begun, by optimizer index; while the group pushes changes, the pushes of each shard."""
        self.pushes_changes = False
        self.num_refreshes = 0
        """How often the workers have pulled the newest values without a push."""
        self._bases: dict[tuple[int, int], int] = {}
        """The version that each outstanding push's gradient was computed on, by shard and clock."""
        self._staleness = 0
        self._used = [0] * num_keys
        self._response_clocks = {kind: [0] * num_keys for kind in Kind}
        """The newest clock with a response, by frame kind and shard."""
        self.since_clock = 1
        """The group's first step in this generation."""

    def on_response(self, header: ResponseHeader) -> None:
        """Record the response to a frame of this worker's group."""
        if header.key >= len(self._used):
            raise ProtocolError(
                f"cannot accept a pull response: key {header.key}, need 0 to {len(self._used) - 1}; use one model on"
                " all ranks",
                rank=self.rank,
                key=header.key,
            )
        if header.kind is Kind.GRADIENT:
            base = self._bases.pop((header.key, header.clock), header.version)
            self._staleness = max(self._staleness, 0 if base == CURRENT else header.version - 1 - base)
        clocks = self._response_clocks[header.kind]
        clocks[header.key] = max(clocks[header.key], header.clock)

    def used(self, key: int) -> int:
        """Return the version of a shard that is in the model."""
        return self._used[key]

    def on_taken(self, key: int, *, version: int) -> None:
        """Record that this version of a shard is now in the model."""
        self._used[key] = version

    def response_clock(self, key: int, kind: Kind) -> int:
        """Return the newest clock for which a shard has a response to this kind of frame."""
        return self._response_clocks[kind][key]

    @property
    def clock(self) -> int:
        """Steps begun, maximized over the optimizers."""
        return max(self.clocks)

    def has_responses(self, keys: Iterable[int]) -> bool:
        """Whether these shards have responses to their newest pushes."""
        return all(self._response_clocks[Kind.GRADIENT][key] >= self.clocks[self._parts[key]] for key in keys)

    def take_staleness(self) -> int:
        """Return the largest staleness among the responses since the last call.

        Staleness is the number of other updates between computing a gradient and applying it.
        """
        staleness = self._staleness
        self._staleness = 0
        return staleness

    def on_regroup(self, clock: int) -> None:
        """Start a new grouping after ``clock``, the maximum over all workers. No push may be outstanding."""
        self.clocks = [clock] * self._num_optimizers
        self._parts = self._optimizers
        self.pushes_changes = False
        self._response_clocks[Kind.GRADIENT] = [clock] * len(self._used)
        self.since_clock = clock + 1

    def begin_changes(self) -> None:
        """Push changes until the next regrouping. Shards take turns, so each gets its own clock."""
        self._parts = list(range(len(self._used)))
        self.clocks = [self.clock] * max(1, len(self._used))
        self.pushes_changes = True

    def advance(self, part: int = 0) -> int:
        """Begin the next step of an optimizer; returns its clock, from 1."""
        self.clocks[part] += 1
        return self.clocks[part]

    def header(self, shard: Shard, *, group: Group, **fields: Any) -> PushHeader:
        """Build the header of this step's push of a shard. ``fields`` are those that the protocol does not track."""
        clock = self.clocks[self._parts[shard.key]]
        self._bases[shard.key, clock] = self._used[shard.key]
        return PushHeader(
            key=shard.key,
            group=group.index,
            sender=self.rank,
            clock=clock,
            since_clock=self.since_clock,
            base_version=self._used[shard.key],
            numel=shard.numel,
            is_change=self.pushes_changes,
            **fields,
        )
