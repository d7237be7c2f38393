"""Over a network, pushes the gradients of rows that the next batch needs first, so that it does not wait for the rest.

    rounds 1 .. n   gradients of needed rows; the servers send the updated rows back while the next round is sent
    last round      all other gradients, while the next batch is computed

A row is updated only once per step, so all members of a group must send it in the same round. They mark the ids that
they need in a shared bitmap. A row whose bit collides with a needed one is sent early too, which only costs time.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from hpcps.comm.channel import RequestHandle
from hpcps.embedding.banks import BankIds
from hpcps.kernels.reference.rows import Ids
from hpcps.protocol.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["Ids", "PushScheduler", "PushRounds"]

_Prefetches: TypeAlias = Mapping[int, Sequence[BankIds]]
"""By prefetch request and bank: the sorted ids whose rows are needed after this step."""

_ROUND_S, _MAX_ROUNDS = 0.004, 4
"""A round must occupy the link this long to be worth its messages; measured by `make bench-embeddings`."""
_NEEDED_FRAC = 0.4
"""The approximate fraction of a member's rows that the next batch needs, for Zipf-distributed ids."""
_BITMAP_FRAC = 1 / 8
"""A bitmap larger than this fraction of a member's gradient bytes, as in a large group, does not pay off."""
_HASH_MULTIPLIER = np.uint64(0xD6E8FEB86659FD93)
_HALF = np.uint64(32)


@dataclass(frozen=True, slots=True)
class PushRounds:
    """The rounds in which the gradients of a step are pushed.

    Args:
        num_priority: rounds of needed rows; one more round follows them.
        of_ids: by bank, the round of each id.
        requests: the prefetch requests that have no row in the last round.
    """

    num_priority: int
    of_ids: list[Ids]
    requests: Collection[int]

    def max_unanswered(self, round_index: int) -> int | None:
        """When a round may leave; see `Channel.bulk`.

        The last round must not compete with other members' urgent ones. Responses lag behind their rounds, so those
        have nearly arrived once most are answered.
        """
        return (self.num_priority - 1) // 2 if round_index == self.num_priority else None


class PushScheduler:
    """Splits a member's push into rounds, according to the rows that its group needs next."""

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self._client = client
        self._round_bytes = _ROUND_S * client.channel.slowest_link_bytes_per_s
        tracks_accesses = any(spec.tracks_accesses for spec in tables)  # then any step may change any row
        self._is_enabled = self._round_bytes > 0 and not tracks_accesses
        self._generation = -1
        self._sizes = np.zeros((1, 2), np.int64)
        """By member: the number of ids that it needs, and the bytes of their gradients."""
        self._bitmap = np.zeros(0, np.uint8)
        self._marked: Collection[int] = ()
        """This member's requests that the bitmap covers."""

    def share_needed(self, prefetches: _Prefetches) -> list[RequestHandle]:
        """Start the all-reduce of the members' bitmaps. Collective over the group, with every gradient reduction."""
        members = self._client.group.workers
        if not self._is_enabled or len(members) == 1:
            return []
        bitmap_bytes = self._bitmap_bytes() if self._generation == self._client.grouping.generation else 0
        sizes = np.zeros((len(members), 2), np.int64)
        is_needed = np.zeros(8 * bitmap_bytes, np.bool_)
        for each in (each for request in prefetches.values() for each in request):
            sizes[members.index(self._client.rank)] += each.ids.size, each.bank.gradient_bytes(each.ids.size)
            if bitmap_bytes:
                is_needed[_hash(each, is_needed.size)] = True
        buffer = np.concatenate([sizes.reshape(-1).view(np.uint8), np.packbits(is_needed)])
        self._sizes = buffer[: sizes.nbytes].view(np.int64).reshape(-1, 2)
        self._bitmap = buffer[sizes.nbytes :]
        self._generation = self._client.grouping.generation
        self._marked = set(prefetches)
        return [self._client.allreduce(buffer)]

    def schedule(self, ids: Sequence[BankIds], prefetches: _Prefetches) -> PushRounds | None:
        """The rounds for a step with these ids, by bank; None: push everything at once."""
        if len(self._client.group.workers) == 1:
            return self._schedule_alone(ids, prefetches) if self._is_enabled and prefetches else None
        if self._generation != self._client.grouping.generation or not self._bitmap.any():
            return None
        bits = np.unpackbits(self._bitmap).view(np.bool_)
        is_needed = [bits[_hash(each, bits.size)] for each in ids]
        return self._rounds(ids, is_needed, _NEEDED_FRAC * self._sizes[:, 1].max(), self._marked)

    def _schedule_alone(self, ids: Sequence[BankIds], prefetches: _Prefetches) -> PushRounds:
        is_needed = [np.zeros(each.ids.size, np.bool_) for each in ids]
        for request in prefetches.values():
            for mask, needed, each in zip(is_needed, request, ids, strict=True):
                mask |= needed.find(each) >= 0
        num_bytes = sum(each.bank.gradient_bytes(int(mask.sum())) for each, mask in zip(ids, is_needed, strict=True))
        return self._rounds(ids, is_needed, num_bytes, prefetches.keys())

    def _rounds(
        self,
        ids: Sequence[BankIds],
        is_needed: Sequence[npt.NDArray[np.bool_]],
        num_bytes: float,
        requests: Collection[int],
    ) -> PushRounds:
        num = min(max(int(num_bytes / self._round_bytes), 1), _MAX_ROUNDS)
        of_ids = [np.where(mask, _hash(each, num), num) for each, mask in zip(ids, is_needed, strict=True)]
        return PushRounds(num, of_ids, requests)

    def _bitmap_bytes(self) -> int:
        """Two bytes per id needed in the previous step, which all members know; 0 if a bitmap does not pay off."""
        size = 2 * int(self._sizes[:, 0].sum())
        num_bytes = self._sizes[:, 1].max()
        return size if num_bytes >= self._round_bytes and size <= _BITMAP_FRAC * num_bytes else 0


def _hash(ids: BankIds, size: int) -> Ids:
    """Hash ids and their tables uniformly to [0, size), whatever their pattern."""
    tables = np.repeat(np.array(ids.bank.tables, np.uint64) << np.uint64(40), np.diff(ids.offsets))
    mixed = (ids.ids.view(np.uint64) + tables) * _HASH_MULTIPLIER >> _HALF
    indices: Ids = (mixed * np.uint64(size) >> _HALF).view(np.int64)
    return indices
