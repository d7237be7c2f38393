"""Finds the ranks that can map each other's memory."""

from __future__ import annotations

import os
from collections.abc import Sequence

import numpy as np

from hpcps.errors import ChannelError
from hpcps.transport.shared_memory import Place, SharedMemory
from hpcps.transport.world import World, gather_values

__all__ = ["find_intra_node"]


def find_intra_node(world: World, memory: SharedMemory, write_fd: int) -> dict[int, tuple[int, int]]:
    """Return the other ranks of this host if all of them can read each other's memory, else none.

    Containers may share a host name, and a process id may mean another process in each. Every rank therefore
    publishes a random token for the others to read. Collective: all ranks.

    Args:
        world: the opened world.
        memory: this rank's shared memory.
        write_fd: write descriptor of this rank's wakeup pipe.

    Returns:
        By rank, its process id and the write descriptor of its wakeup pipe.
    """
    token = memory.allocate(8)
    token[:] = np.frombuffer(os.urandom(8), np.uint8)
    place = memory.place_of(token)
    assert place is not None  # it was just allocated there
    published = gather_values(world.control, [*place, int(token.view(np.int64)[0]), write_fd], list[int])
    local = world.local_ranks
    reads_all = gather_values(world.control, all(_reads(memory, published[rank]) for rank in local), bool)
    if not all(reads_all[rank] for rank in local):
        return {}
    peers = {rank: published[rank] for rank in local if rank != world.rank}
    return {rank: (process, wakeup_fd) for rank, (process, *_, wakeup_fd) in peers.items()}


def _reads(memory: SharedMemory, published: Sequence[int]) -> bool:
    """Return whether a rank's token is at the place that it published."""
    *place, token, _ = published
    try:
        return int(memory.read(Place(*place), 8).view(np.int64)[0]) == token
    except (ChannelError, OSError, ValueError):
        return False
