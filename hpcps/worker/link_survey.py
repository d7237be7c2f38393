"""The link rates of a group's hosts: those of the job's start-up, until the group's first member measures them again.

Later measurements update the rates but keep the racks, because those fix the order of summation. Links that start-up
cannot see, such as emulated ones, are measured when they are first needed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from hpcps.comm.channel import Channel
from hpcps.comm.link_probes import LinkProbes, host_rates
from hpcps.core.events import TopologyEvent
from hpcps.exchange.planner import Topology
from hpcps.policy.chunk_placement import HostRates
from hpcps.worker.control_client import ControlClient

__all__ = ["LinkSurvey"]

_UNKNOWN_BYTES_PER_S = 1e9


class LinkSurvey:
    """Runs on the first member of a group; the progress threads of the other ranks respond.

    Args:
        channel: this rank's channel.
        control: handles control messages during waits.
        report: receives every measurement.

    Attributes:
        cost_s: the duration of the last measurement.
    """

    def __init__(self, channel: Channel, control: ControlClient, *, report: Callable[[TopologyEvent], None]) -> None:
        self.probes = LinkProbes(channel, wait=control.wait)
        self.cost_s = channel.survey_s
        self._channel = channel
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
        """Return the rates of a topology's hosts (at least two); with ``again``, from a new measurement.

        ``reports`` must be False for a part of the job's hosts, which the coordinator would take for the whole cluster.
        """
        if not self.has_links(topology):
            return [HostRates(link_bytes_per_s=_UNKNOWN_BYTES_PER_S)] * len(topology.hosts)
        if again or topology not in self._known:
            rates = self._known[topology] = self._find(topology, again=again)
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

    def _find(self, topology: Topology, *, again: bool) -> list[HostRates]:
        hosts = [host[0] for host in topology.hosts]
        name = self._name(topology)
        names = list(map(self._channel.transport.host_of, hosts))
        is_emulated = self._link.emulated_bytes_per_s > 0
        if self._channel.rates and len(set(names)) == len(names) and not (again or is_emulated):
            rates = [self._channel.rates[each] for each in names]
            order = list(dict.fromkeys(each.rack for each in rates))
            racks = [[at for at, each in enumerate(rates) if each.rack == rack] for rack in order if len(order) > 1]
            if self._racks.setdefault(name, racks) == racks:
                shared = {} if racks else {"uplink_bytes_per_s": math.inf}
                return [replace(each, rack=order.index(each.rack), **shared) for each in rates]
        may_share = not is_emulated and (self._channel.rates or self._channel.transport.declared_bytes_per_s())
        began_s = time.monotonic()
        links, found = self.probes.survey(hosts, self._racks.get(name, None if may_share else []))
        self.cost_s = time.monotonic() - began_s
        self._racks[name] = [list(rack.hosts) for rack in found]
        return host_rates(links, found)
