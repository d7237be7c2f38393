"""Open the MPI channel: find out which ranks of this host can read each other's memory, and create the windows."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Protocol

import numpy as np
from mpi4py import MPI

from hpcps.comm.mpi import MpiChannel
from hpcps.core.cluster import HostLink
from hpcps.errors import ChannelError
from hpcps.transport.network import SURE_PIECES, measure_links
from hpcps.transport.shared_memory import Place, SharedMemory
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import open_windows
from hpcps.transport.world import World

__all__ = ["CommSettings", "find_intra_node", "open_channel"]


class CommSettings(Protocol):
    """What is read of the run's settings."""

    @property
    def mode(self) -> str:
        """auto, rma, p2p or messages."""

    @property
    def deadline_s(self) -> float:
        """Longest wait."""

    @property
    def poll_max_s(self) -> float:
        """Longest sleep of the communication thread."""

    @property
    def pushes_at_once(self) -> int:
        """Bodies of one worker's frames that a server takes in at once."""


def open_channel(
    world: World,
    workers: Sequence[int],
    settings: CommSettings,
    *,
    link_bytes_per_s: float = 0.0,
    survives: bool = False,
    is_probe: bool = False,
) -> MpiChannel:
    """Make this rank's channel. Collective: all ranks, same arguments.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        settings: of the data path.
        link_bytes_per_s: rate of an emulated link; 0: the real one.
        survives: the job goes on when a rank dies.
        is_probe: links are measured for as long as it takes to know how well.

    Raises:
        ChannelError: one-sided pushes are asked for, and there can be no windows.
    """
    memory, wakeup = SharedMemory(), WakeupPipe()
    near = find_intra_node(world, memory, wakeup.rope) if settings.mode != "messages" else {}
    server = next(rank for rank in range(world.size) if rank not in workers)
    links = measure_links(world, server, shares_memory=bool(near), least_pieces=SURE_PIECES if is_probe else 1)
    is_rung = _all_ring(world, near, links)
    if is_rung:
        wakeup.add(world.event_loops)
    memories = _memories(world, near)
    slots = _why_no_windows(settings.mode, memories, survives=survives) or open_windows(world, workers)
    if isinstance(slots, str) and settings.mode == "rma":
        raise ChannelError(f"cannot accept comm.mode=rma: {slots}; write --comm-mode auto", rank=world.rank)
    channel = MpiChannel(
        world,
        workers,
        memory=memory,
        neighbours=PeerWakeups(near),
        deadline_s=settings.deadline_s,
        longest_sleep_s=settings.poll_max_s,
        wakeup=wakeup,
        is_rung=is_rung,
        pushes_at_once=settings.pushes_at_once,
        link_bytes_per_s=link_bytes_per_s,
        survives=survives,
        memories=memories,
        slots=None if isinstance(slots, str) else slots,
    )
    channel.links, channel.why_no_windows = links, slots if isinstance(slots, str) else ""
    if settings.mode == "rma":
        channel.put_to(channel.servers)
    return channel


def _why_no_windows(mode: str, memories: Sequence[int], *, survives: bool) -> str:
    if mode in ("p2p", "messages"):
        return f"comm.mode={mode}"
    if survives:
        return "--survive rules out windows, as a flush towards a dead server never returns"
    return "all ranks share one host" if mode == "auto" and len(set(memories)) == 1 else ""


def _memories(world: World, near: Mapping[int, tuple[int, int]]) -> list[int]:
    """By rank, the first rank whose memory it can read. Collective: all ranks."""
    firsts = np.empty(world.size, np.int64)
    world.control.Allgather([np.array([min([world.rank, *near])], np.int64), MPI.INT64_T], [firsts, MPI.INT64_T])
    return [int(first) for first in firsts]


def _all_ring(world: World, near: Mapping[int, tuple[int, int]], links: Sequence[HostLink]) -> bool:
    """True if this rank's bell rings for all that comes: neighbours ring it, and the kernel does for other hosts.

    A network that goes past the kernel rings no bell, and neither does an MPI without event loops.
    """
    host = world.ranks[world.rank].host
    elsewhere = {facts.host for facts in world.ranks} - {host}
    num_here = sum(facts.host == host for facts in world.ranks)
    by_kernel = sum(bool(link.interface) for link in links) == len(elsewhere) and bool(world.event_loops)
    return len(near) == num_here - 1 and (by_kernel or not elsewhere)


def find_intra_node(world: World, memory: SharedMemory, rope: int) -> dict[int, tuple[int, int]]:
    """The other ranks of this host, if all of them can read each other's memory; else none.

    A host name may be that of several containers, and a process number that of another process there: so each rank
    shows a word that nobody can guess. Collective: all ranks.

    Args:
        world: the opened world.
        memory: this rank's.
        rope: file of this process that rings its bell.

    Returns:
        By rank, its process and the file there that rings its bell.
    """
    word = memory.allocate(8)
    word[:] = np.frombuffer(os.urandom(8), np.uint8)
    place = memory.place_of(word)
    assert place is not None  # it was just allocated there
    shown = np.array([*place, int(word.view(np.int64)[0]), rope], np.int64)
    words = np.empty((world.size, shown.size), np.int64)
    world.control.Allgather([shown, MPI.INT64_T], [words, MPI.INT64_T])
    host = world.ranks[world.rank].host
    here = [rank for rank, facts in enumerate(world.ranks) if facts.host == host]
    sees = np.array([all(_reads(memory, words[rank].tolist()) for rank in here)], np.int64)
    all_see = np.empty(world.size, np.int64)
    world.control.Allgather([sees, MPI.INT64_T], [all_see, MPI.INT64_T])
    if not all_see[here].all():
        return {}
    return {rank: (int(words[rank, 0]), int(words[rank, -1])) for rank in here if rank != world.rank}


def _reads(memory: SharedMemory, shown: Sequence[int]) -> bool:
    """True if a rank's word is where it says."""
    try:
        return int(memory.read(Place(*shown[:3]), 8).view(np.int64)[0]) == shown[3]
    except (ChannelError, OSError, ValueError):
        return False
