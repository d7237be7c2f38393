"""Splits a push over a network into rounds, so that the next batch waits only for the rows that it needs.

    rounds 1 .. n   gradients of needed rows; the servers send the updated rows back while the next round is sent
    last round      all other gradients, while the next batch is computed

A row is updated once per step, so all members of a group must send it in the same round. They mark the ids that they
need in a shared bitmap. A row whose bit collides with a needed one is sent early too, which only costs time.
Without rounds, a step of the recommender on ``mixed`` takes 40 % longer; see tests/bench/recommender.py.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from hpcps.comm.channel import Array, RequestHandle
from hpcps.embedding.banks import BankIds
from hpcps.embedding.partition import hash_to
from hpcps.kernels.reference.rows import Ids
from hpcps.protocol.table_spec import TableSpec
from hpcps.worker.client import WorkerClient

__all__ = ["PushRounds"]

_ROUND_S, _MAX_ROUNDS = 0.004, 4
"""A round must occupy a member's link this long to be worth its messages."""
_NEEDED_FRAC = 0.4
"""The approximate fraction of a member's rows that the next batch needs, for Zipf-distributed ids."""
_BITMAP_FRAC = 1 / 8
"""A bitmap larger than this fraction of a member's gradient bytes, as in a large group, does not pay off."""
_HASH_MULTIPLIER = np.uint64(0xD6E8FEB86659FD93)


class PushRounds:
    """The rows that a worker's group needs after the next step.

    Attributes:
        requests: the numbers of this worker's prefetches whose rows the last round leaves unchanged.
    """

    def __init__(self, client: WorkerClient, tables: Sequence[TableSpec]) -> None:
        self.requests: Collection[int] = ()
        self._client = client
        # With admission or expiry, any step may change any row.
        tracks_accesses = any(spec.tracks_accesses for spec in tables)
        self._round_bytes = 0 if tracks_accesses else _ROUND_S * client.channel.slowest_link_bytes_per_s
        self._generation = -1
        self._sizes = np.zeros((1, 2), np.int64)
        """By member: the number of ids that it needs, and the bytes of their gradients."""
        self._bitmap = np.zeros(0, np.uint8)

    def share(self, prefetches: Mapping[int, Sequence[BankIds]]) -> list[RequestHandle]:
        """Start combining the members' ids, given by request. Collective over the group, with every reduction."""
        if not self._round_bytes:
            return []
        members = self._client.group.workers
        sizes = np.zeros((len(members), 2), np.int64)
        is_needed = np.zeros(8 * self._bitmap_bytes(), np.bool_)
        for banks in prefetches.values():
            for each in banks:
                sizes[members.index(self._client.rank)] += each.ids.size, each.bank.gradient_bytes(each.ids.size)
                if is_needed.size:
                    is_needed[_hash(each, is_needed.size)] = True
        buffer = np.concatenate([sizes.reshape(-1).view(np.uint8), np.packbits(is_needed)])
        self._sizes = buffer[: sizes.nbytes].view(np.int64).reshape(-1, 2)
        self._bitmap = buffer[sizes.nbytes :]
        self._generation = self._client.grouping.generation
        self.requests = set(prefetches)
        return [self._client.allreduce(buffer)]

    def split(self, ids: Sequence[BankIds]) -> list[list[Array]]:
        """Return for each round and bank the mask of the ids that it carries; nothing if all go at once."""
        if self._generation != self._client.grouping.generation or not self._bitmap.any():
            return []
        is_needed = np.unpackbits(self._bitmap).view(np.bool_)
        last = int(np.clip(_NEEDED_FRAC * self._sizes[:, 1].max() / self._round_bytes, 1, _MAX_ROUNDS))
        bits = [_hash(each, is_needed.size) for each in ids]
        rounds = [np.where(is_needed[own], own % last, last) for own in bits]
        return [[own == index for own in rounds] for index in range(last + 1)]

    def _bitmap_bytes(self) -> int:
        """Two bytes per id needed in the previous step, which all members know; 0 if rounds do not pay off."""
        size = 2 * int(self._sizes[:, 0].sum())
        pays_off = self._sizes[:, 1].max() >= max(self._round_bytes, size / _BITMAP_FRAC)
        return size if pays_off and self._generation == self._client.grouping.generation else 0


def _hash(ids: BankIds, size: int) -> Ids:
    """Hash ids and their tables uniformly to [0, size), whatever their pattern."""
    tables = np.repeat(np.array(ids.bank.tables, np.uint64) << np.uint64(40), np.diff(ids.offsets))
    return hash_to(size, ids.ids.view(np.uint64) + tables, _HASH_MULTIPLIER)
