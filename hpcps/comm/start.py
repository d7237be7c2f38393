"""Opens the MPI channel: finds the ranks that share memory, measures the links, and creates the RMA windows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from hpcps.comm.channel import Channel
from hpcps.core.cluster import HostLink
from hpcps.core.config import CommConfig
from hpcps.errors import ChannelError
from hpcps.transport.intra_node import find_intra_node, gather_memory_ids
from hpcps.transport.mpi import MpiTransport
from hpcps.transport.network import measure_links
from hpcps.transport.progress_thread import Backoff
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.wakeup import PeerWakeups, WakeupPipe
from hpcps.transport.windows import open_windows
from hpcps.transport.world import World

__all__ = ["open_channel"]


def open_channel(
    world: World,
    workers: Sequence[int],
    settings: CommConfig,
    *,
    link_bytes_per_s: float = 0.0,
    is_probe: bool = False,
) -> Channel:
    """Create this rank's channel. Collective: all ranks, same arguments.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        settings: the ``comm`` settings.
        link_bytes_per_s: emulated link bandwidth; 0 disables emulation.
        is_probe: measure the links long enough to estimate the error.

    Raises:
        ChannelError: one-sided pushes are requested, but RMA windows are unavailable.
    """
    memory = SharedMemory()
    wakeup = WakeupPipe()
    local_peers = find_intra_node(world, memory, wakeup.write_fd) if settings.mode != "messages" else {}
    servers = [rank for rank in range(world.size) if rank not in workers]
    links = measure_links(world, servers[0], shares_memory=bool(local_peers), is_precise=is_probe)
    has_wakeups = _has_wakeups(world, local_peers, links)
    if has_wakeups:
        wakeup.add(world.event_loops)
    memory_ids = gather_memory_ids(world, local_peers)
    slots = _why_no_windows(settings.mode, memory_ids) or open_windows(world, workers)
    if isinstance(slots, str) and settings.mode == "rma":
        raise ChannelError(f"cannot accept comm.mode=rma: {slots}; use --comm-mode auto", rank=world.rank)
    transport = MpiTransport(
        world,
        workers,
        memory=memory,
        memory_ids=memory_ids,
        local_peers=PeerWakeups(local_peers),
        wakeup=wakeup,
        backoff=Backoff(settings.poll_max_s, has_wakeups=has_wakeups),
        link_bytes_per_s=link_bytes_per_s,
        slots=None if isinstance(slots, str) else slots,
    )
    channel = Channel(
        transport,
        servers=servers,
        workers=workers,
        deadline_s=settings.deadline_s,
        max_inflight_pushes=settings.max_inflight_pushes,
    )
    channel.links = links
    channel.why_no_windows = slots if isinstance(slots, str) else ""
    if settings.mode == "rma":
        channel.put_to(channel.servers)
    return channel


def _why_no_windows(mode: str, memory_ids: Sequence[int]) -> str:
    if mode in ("p2p", "messages"):
        return f"comm.mode={mode}"
    return "all ranks share one host" if mode == "auto" and len(set(memory_ids)) == 1 else ""


def _has_wakeups(world: World, local_peers: Mapping[int, tuple[int, int]], links: Sequence[HostLink]) -> bool:
    """Return whether every arrival wakes this rank: local peers notify it, and the kernel does for other hosts.

    A kernel-bypass network triggers no wakeup, nor does an MPI library without event loops.
    """
    num_other_hosts = len(world.host_leaders) - 1
    by_kernel = sum(bool(link.interface) for link in links) == num_other_hosts and bool(world.event_loops)
    return len(local_peers) == len(world.local_ranks) - 1 and (by_kernel or num_other_hosts == 0)
