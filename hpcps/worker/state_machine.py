"""The worker's half of the protocol: its clock, the versions it computes on, what was answered."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from hpcps.compression.spec import Codec
from hpcps.core.plan import Group, Shard
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import Kind, PushHeader, ResponseHeader

__all__ = ["WorkerProtocol", "owner_of"]


def owner_of(shard: Shard, group: Group) -> int:
    """World rank of the member that pushes a shard for its group: shards are spread over the members."""
    return group.workers[shard.key % len(group.workers)]


class WorkerProtocol:
    """Clock and versions of one worker.

    Args:
        rank: world rank.
        num_keys: shards of the route.
        parts: by shard, the optimizer that moves it, each of which has a clock; empty: one moves all.
        num_parts: optimizers of the job, also those without a shard; 0: those of the shards.
    """

    def __init__(self, rank: int, *, num_keys: int, parts: Sequence[int] = (), num_parts: int = 0) -> None:
        self.rank = rank
        self._parts = list(parts) or [0] * num_keys
        self.clocks = [0] * (num_parts or 1 + max(self._parts, default=0))
        """By optimizer: steps begun."""
        self.num_questions = 0
        """Times that all workers asked for the newest values."""
        self._bases: dict[tuple[int, int], int] = {}
        """By shard and clock of a push that is not answered yet: version that its gradient was computed on."""
        self._staleness = 0
        self._used = [0] * num_keys
        self._answered = {kind: [-1 if kind is Kind.INIT else 0] * num_keys for kind in Kind}
        """By kind of frame: newest clock of each shard that was answered."""
        self.since_clock = 1
        """The group's first step in this generation."""

    def on_response(self, header: ResponseHeader) -> None:
        """A frame of this worker's group was answered."""
        if header.key >= len(self._used):
            raise ProtocolError(
                f"cannot accept an answer: key {header.key}, need 0 to {len(self._used) - 1}; run one plan on all"
                " ranks",
                rank=self.rank,
                key=header.key,
            )
        if header.kind is Kind.GRADIENT:
            base = self._bases.pop((header.key, header.clock), header.version)
            self._staleness = max(self._staleness, header.version - 1 - base)
        clocks = self._answered[header.kind]
        clocks[header.key] = max(clocks[header.key], header.clock)

    def used(self, key: int) -> int:
        """Version of the parameters now in the model."""
        return self._used[key]

    def on_taken(self, key: int, *, version: int) -> None:
        """The model's parameters of a shard are now of this version."""
        self._used[key] = version

    def answered(self, key: int, kind: Kind) -> int:
        """Newest clock of the group's frames of a kind that was answered for a shard."""
        return self._answered[kind][key]

    @property
    def clock(self) -> int:
        """Steps begun, of the optimizer with the most."""
        return max(self.clocks)

    def has_responses(self, keys: Iterable[int], kind: Kind = Kind.GRADIENT) -> bool:
        """True if the newest frames of a kind are answered for some shards."""
        return all(self._answered[kind][key] >= self.clocks[self._parts[key]] for key in keys)

    def take_staleness(self) -> int:
        """Most versions that others made between those that a gradient was computed on and the update with it.

        Of the pushes that were answered since the last call.
        """
        staleness, self._staleness = self._staleness, 0
        return staleness

    def on_regroup(self, clock: int) -> None:
        """A new grouping begins after a clock, the largest of all workers'; all that was pushed before is answered."""
        self.clocks = [clock] * len(self.clocks)
        self._answered[Kind.GRADIENT] = [clock] * len(self._used)
        self.since_clock = clock + 1

    def advance(self, part: int = 0) -> int:
        """Begin the next step of an optimizer; returns its clock, from 1."""
        self.clocks[part] += 1
        return self.clocks[part]

    def header(
        self,
        shard: Shard,
        kind: Kind,
        *,
        group: Group,
        generation: int,
        num_groups: int,
        weight: float,
        share_frac: float,
        sample_cost: float = 1.0,
        meta_bytes: int,
        payload_bytes: int,
        codec: Codec = Codec.NONE,
        checksum: int = 0,
    ) -> PushHeader:
        """The header of this step's push of a shard."""
        clock = self.clocks[shard.part]
        if kind is Kind.GRADIENT:
            self._bases[shard.key, clock] = self._used[shard.key]
        return PushHeader(
            kind=kind,
            codec=codec,
            key=shard.key,
            route_epoch=shard.epoch,
            generation=generation,
            group=group.index,
            num_groups=num_groups,
            sender=self.rank,
            clock=self.num_questions if kind is Kind.ASK else clock,
            since_clock=self.since_clock,
            base_version=self._used[shard.key],
            weight=weight,
            share_frac=share_frac,
            sample_cost=sample_cost,
            numel=shard.numel,
            meta_bytes=meta_bytes,
            payload_bytes=payload_bytes,
            checksum=checksum,
        )
