"""Opens the MPI channel, and measures the links between its hosts once for the whole job.

A job that silently uses the wrong network wastes days, so the result appears in the first log lines. ``hpcps doctor``
measures each pair of hosts instead.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from hpcps.comm.channel import Channel
from hpcps.comm.link_probes import LinkProbes, host_rates
from hpcps.core.cluster import HostLink
from hpcps.core.config import CommConfig
from hpcps.policy.racks import Rack
from hpcps.transport.mpi import MpiTransport
from hpcps.transport.probe import PROBE_S, Bandwidth
from hpcps.transport.world import World

__all__ = ["HostSurvey", "open_channel", "survey_hosts"]

_T = TypeVar("_T")

_PRECISE_S = 0.25
"""Duration of the probes of ``hpcps probe``."""
_FEW_HOSTS = 6
"""Up to this many hosts are measured one pair at a time, because they may share a physical machine."""
_MAX_ROUNDS = 32
"""A round takes about 0.15 s. Larger jobs skip some pairs."""


@dataclass(slots=True, kw_only=True)
class HostSurvey:
    """The measurements of a host's first rank; other ranks get the defaults.

    Args:
        clock_ahead_s: clock offset relative to the first host.
        interface: the interface that carried the probes; empty if none did.
        rates: bytes per second to each other host, by name.
    """

    clock_ahead_s: float = 0.0
    interface: str = ""
    rates: dict[str, float] = field(default_factory=dict)


def open_channel(
    world: World, workers: Sequence[int], settings: CommConfig, *, link_bytes_per_s: float = 0.0, is_probe: bool = False
) -> Channel:
    """Create this rank's channel. Collective: all ranks. `MpiTransport` documents the errors.

    Args:
        world: the opened world.
        workers: world ranks of the workers.
        settings: the ``comm`` settings.
        link_bytes_per_s: emulated bandwidth of each worker, per direction; 0 disables emulation.
        is_probe: measure the links long enough to estimate the error.
    """
    transport = MpiTransport(world, workers, settings)
    channel = _channel(transport, world, workers, settings)
    hosts = list(world.host_leaders.values())
    links, racks = [Bandwidth(0.0)], list[Rack]()
    if len(hosts) > 1:
        began_s = time.monotonic()
        probes = LinkProbes(channel, seconds=_PRECISE_S if is_probe else PROBE_S)
        own = probes.survey(hosts, None) if world.rank == 0 else None
        links, racks = _share(channel, transport, own, tuple[list[Bandwidth], list[Rack]])
        channel.survey_s = time.monotonic() - began_s
        channel.rates = dict(zip(world.host_leaders, host_rates(links, racks), strict=True))
    channel.links = tuple(_to_first_server(channel, world, links))
    is_by_kernel = all(link.interface for link in channel.links if link.bytes_per_s)
    transport.begin_job(is_by_kernel=is_by_kernel, link_bytes_per_s=link_bytes_per_s)
    channel.why_no_windows = transport.why_no_windows
    if settings.mode == "rma":
        channel.put_to(channel.servers)
    return channel


def survey_hosts(world: World) -> HostSurvey:
    """Compare the clocks of the hosts, and measure each pair of them. Collective: all ranks."""
    hosts = list(world.host_leaders.values())
    if len(hosts) == 1:
        return HostSurvey()
    arguments = world.duplicate(), range(1, world.size), CommConfig(mode="messages")
    transport = MpiTransport(*arguments)
    channel = _channel(transport, *arguments)
    found = {}
    if world.rank == 0:
        probes = LinkProbes(channel)
        aheads_s = probes.clocks_ahead_s(hosts)
        found = {rank: HostSurvey(clock_ahead_s=each - aheads_s[0]) for rank, each in zip(hosts, aheads_s, strict=True)}
        for senders in _rounds(hosts):
            for receiver, link in probes.receive(senders).items():
                found[receiver].interface = link.interface
                found[senders[receiver][0]].rates[world.ranks[receiver].host] = link.bytes_per_s
    found = _share(channel, transport, found, dict[int, HostSurvey])
    channel.close()
    return found.get(world.rank, HostSurvey())


def _channel(transport: MpiTransport, world: World, workers: Sequence[int], settings: CommConfig) -> Channel:
    return Channel(
        transport,
        servers=sorted(set(range(world.size)) - set(workers)),
        workers=workers,
        deadline_s=settings.deadline_s,
        max_inflight_pushes=settings.max_inflight_pushes,
    )


def _share(channel: Channel, transport: MpiTransport, own: _T | None, kind: type[_T]) -> _T:
    """Return the value of rank 0 on all ranks. Their progress threads take part in its probes meanwhile."""
    found: list[_T] = []
    channel.run(partial(transport.share_first, own, kind, found), "the first rank to measure the links")
    return found[0]


def _to_first_server(channel: Channel, world: World, links: Sequence[Bandwidth]) -> Iterator[HostLink]:
    """Yield how each host reaches the first server: by the slowest of both links and of the uplinks between them."""
    first = channel.servers[0]
    target = world.ranks[first].host
    by_host = dict(zip(world.host_leaders, links, strict=True))
    for host, link in by_host.items():
        if host == target:
            memories = list(map(channel.transport.memory_of, range(world.size)))
            yield HostLink(host=host, way="shared memory" if memories.count(memories[first]) > 1 else "messages")
            continue
        rate, error_frac, _ = min(link, by_host[target])
        ends = channel.rates[host], channel.rates[target]
        if ends[0].rack != ends[1].rack:
            rate = min(rate, *(end.uplink_bytes_per_s for end in ends))
        yield HostLink(host=host, way="messages", interface=link.interface, bytes_per_s=rate, error_frac=error_frac)


def _rounds(ranks: Sequence[int]) -> list[dict[int, list[int]]]:
    """Return each round's receivers with their senders. In as many rounds as there are hosts, every two meet once."""
    if len(ranks) <= _FEW_HOSTS:
        return [{receiver: [sender]} for sender, receiver in itertools.permutations(ranks, 2)]
    rounds = []
    for turn in range(min(len(ranks), _MAX_ROUNDS)):
        pairs = [(rank, ranks[(turn - index) % len(ranks)]) for index, rank in enumerate(ranks)]
        rounds.append({b: [a] for a, b in pairs if a != b and (a < b) == (turn % 2 == 0)})
    return rounds
