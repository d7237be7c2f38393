"""Opens the MPI channel."""

from __future__ import annotations

from collections.abc import Sequence

from hpcps.comm.channel import Channel
from hpcps.core.config import CommConfig
from hpcps.transport.mpi import MpiTransport
from hpcps.transport.world import World

__all__ = ["open_channel"]


def open_channel(
    world: World, workers: Sequence[int], settings: CommConfig, *, link_bytes_per_s: float = 0.0, is_probe: bool = False
) -> Channel:
    """Create this rank's channel. Collective: all ranks. `MpiTransport` documents the arguments and errors."""
    transport = MpiTransport(world, workers, settings, link_bytes_per_s=link_bytes_per_s, is_probe=is_probe)
    channel = Channel(
        transport,
        servers=sorted(set(range(world.size)) - set(workers)),
        workers=workers,
        deadline_s=settings.deadline_s,
        max_inflight_pushes=settings.max_inflight_pushes,
    )
    channel.links = transport.links
    channel.why_no_windows = transport.why_no_windows
    if settings.mode == "rma":
        channel.put_to(channel.servers)
    return channel
