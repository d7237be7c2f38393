"""Measures the network from the first worker: the bandwidth of each host, and which hosts share an uplink.

Each host in turn receives from up to `PROBE_SENDERS` others at once, so that its own link is the limit. Hosts do this
in parallel blocks, which keeps the time independent of their number. `find_racks` then looks for shared uplinks, and
the links of each rack are measured again from within it. Later measurements update the rates but keep the racks,
because those fix the order of summation.
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from hpcps.comm.channel import Array, Bytes, Channel, RequestHandle
from hpcps.core.events import TopologyEvent
from hpcps.core.units import KiB
from hpcps.exchange.endpoint import Measure, Request
from hpcps.exchange.planner import Topology
from hpcps.policy.chunk_placement import CHUNK_S, HostRates, chunk_bytes
from hpcps.policy.racks import RACK_FACTOR, Rack, find_racks
from hpcps.policy.routing import even_rates
from hpcps.transport.base import NO_BYTES
from hpcps.transport.probe import PROBE_S
from hpcps.worker.control_client import ControlClient

__all__ = ["LinkSurvey"]

PROBE_SENDERS = 4
_MIN_PIECE_BYTES = 8 * KiB
_UNKNOWN_BYTES_PER_S = 1e9
_SUM_BYTES_PER_S = 4e9
"""What one progress thread decodes and adds, at about a nanosecond per element."""


class LinkSurvey:
    """Runs on the first member of a group; the progress threads of the other ranks respond.

    Args:
        channel: this rank's channel.
        control: handles control messages during waits.
        report: receives every measurement.

    Attributes:
        cost_s: the duration of the last measurement.
    """

    def __init__(
        self,
        channel: Channel,
        control: ControlClient,
        *,
        report: Callable[[TopologyEvent], None],
    ) -> None:
        self.cost_s = 0.0
        self._channel = channel
        self._control = control
        self._link = channel.transport.link
        self._report = report
        self._known: dict[Topology, list[HostRates]] = {}
        self._racks: dict[str, list[list[int]]] = {}
        """The hosts of each rack, by topology `_name`. Racks fix the summation order, so they are detected once."""

    def describe(self) -> dict[str, list[list[int]]]:
        """Return the racks for a checkpoint."""
        return self._racks

    def restore(self, saved: Mapping[str, list[list[int]]]) -> None:
        """Reuse a checkpoint's racks for topologies whose ranks are on the same hosts as before."""
        self._known = {
            topology: rates
            for topology, rates in self._known.items()
            if saved.get(name := self._name(topology), self._racks[name]) == self._racks[name]
        }
        self._racks |= saved

    def _name(self, topology: Topology) -> str:
        return repr((self._channel.host_names, topology.hosts))

    def has_links(self, topology: Topology) -> bool:
        """False if the topology's hosts are physically one host and no link is emulated."""
        transport = self._channel.transport
        memories = {transport.memory_of(host[0]) for host in topology.hosts}
        return len(memories) > 1 or self._link.effective_rate(transport.declared_bytes_per_s()) > 0

    def rates(self, topology: Topology, *, again: bool = False, reports: bool = True) -> list[HostRates]:
        """Return the rates of a topology's hosts (at least two), measured on the first call or if ``again``.

        ``reports`` must be False for a part of the job's hosts, which the coordinator would take for the whole cluster.
        """
        if not self.has_links(topology):
            return [HostRates(link_bytes_per_s=_UNKNOWN_BYTES_PER_S)] * len(topology.hosts)
        if again or topology not in self._known:
            began_s = time.monotonic()
            rates = self._known[topology] = self._measure(topology)
            self.cost_s = time.monotonic() - began_s
            if not reports:
                return rates
            uplinks = {each.rack: each.uplink_bytes_per_s for each in rates if math.isfinite(each.uplink_bytes_per_s)}
            self._report(
                TopologyEvent(
                    hosts=topology.hosts,
                    num_nodes=len(topology.nodes),
                    link_bytes_per_s=tuple(each.link_bytes_per_s for each in rates),
                    racks=tuple(each.rack for each in rates),
                    uplink_bytes_per_s=tuple(uplinks.values()),
                )
            )
        return self._known[topology]

    def ask(self, requests: Sequence[tuple[int, Request, Bytes]]) -> list[Bytes]:
        """Send requests to the exchange endpoints of some ranks, and return the response bodies."""
        handles = [RequestHandle() for _ in requests]
        bodies = [NO_BYTES] * len(requests)

        def respond(number: int, body: Bytes) -> None:
            bodies[number] = body
            self._channel.finish(handles[number])

        for number, (rank, request, body) in enumerate(requests):
            self._channel.exchange.request(rank, request, body, partial(respond, number))
        self._control.wait("the hosts of the gradient exchange to respond", handles=handles)
        return bodies

    def _measure(self, topology: Topology) -> list[HostRates]:
        hosts = [host[0] for host in topology.hosts]
        is_stated = bool(self._channel.transport.declared_bytes_per_s())
        known = [min(each.link_bytes_per_s, each.uplink_bytes_per_s) for each in self._known.get(topology, ())]
        expected = self._link.effective_rate(self._channel.slowest_link_bytes_per_s)
        slowest = min(known, default=expected or _UNKNOWN_BYTES_PER_S)
        found = self._probe(hosts, slowest)
        if found.min() < slowest / 3 and not is_stated:  # too few pieces for a good fit
            slowest = found.min()
            found = self._probe(hosts, slowest)
        racks = self._find_racks(topology, found.tolist(), _piece(slowest))
        for rack in racks:  # senders from another rack measured the uplink instead
            if len(members := list(rack.hosts)) > 1:
                found[members] = self._probe([hosts[each] for each in members], found[members].max())
        links = even_rates(found.tolist())
        rates = [HostRates(link_bytes_per_s=each, sum_bytes_per_s=_SUM_BYTES_PER_S) for each in links]
        for number, rack in enumerate(racks):
            for host in rack.hosts:
                rates[host] = dataclasses.replace(rates[host], rack=number, uplink_bytes_per_s=rack.uplink_bytes_per_s)
        return rates

    def _find_racks(self, topology: Topology, links: Sequence[float], piece_bytes: int) -> list[Rack]:
        hosts = [host[0] for host in topology.hosts]
        name = self._name(topology)

        def measure(host: int, senders: Sequence[int]) -> float:
            return self._receive_rates({hosts[host]: [hosts[each] for each in senders]}, piece_bytes)[hosts[host]]

        if name in self._racks:  # only the uplink rates may have changed
            known = self._racks[name]
            outside = [known[number - 1][0] for number in range(len(known))]
            return [
                Rack(hosts=tuple(rack), uplink_bytes_per_s=measure(to, rack))
                for rack, to in zip(known, outside, strict=True)
            ]
        may_share = 0 < RACK_FACTOR * self._channel.slowest_link_bytes_per_s <= max(links)
        may_share &= not self._link.emulated_bytes_per_s
        is_stated = self._channel.transport.declared_bytes_per_s() > 0
        racks = find_racks(links, measure) if len(hosts) > 2 and (may_share or is_stated) else []
        self._racks[name] = [list(rack.hosts) for rack in racks]
        return racks

    def _probe(self, hosts: Sequence[int], slowest: float) -> Array:
        """Measure the link of each host. Hosts take turns within parallel blocks of five to nine."""
        blocks = [each.tolist() for each in np.array_split(hosts, max(1, len(hosts) // (PROBE_SENDERS + 1)))]
        rates: dict[int, float] = {}
        for turn in range(len(blocks[0])):
            rotations = [block[turn:] + block[:turn] for block in blocks if turn < len(block)]
            rates |= self._receive_rates({rank: rest for rank, *rest in rotations}, _piece(slowest))
        return np.array([rates[host] for host in hosts])

    def _receive_rates(self, senders: Mapping[int, Sequence[int]], piece_bytes: int) -> dict[int, float]:
        """Measure, all at once, the bytes per second that each rank receives from its concurrent senders."""
        probes = [Measure(tuple(each[:PROBE_SENDERS]), piece_bytes, PROBE_S) for each in senders.values()]
        bodies = self.ask([(rank, probe, NO_BYTES) for rank, probe in zip(senders, probes, strict=True)])
        return {rank: float(body.view(np.float64)[0]) for rank, body in zip(senders, bodies, strict=True)}


def _piece(link_bytes_per_s: float) -> int:
    return int(min(chunk_bytes(link_bytes_per_s), max(_MIN_PIECE_BYTES, link_bytes_per_s * CHUNK_S)))
