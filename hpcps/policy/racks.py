"""Detects racks (hosts behind a shared uplink) from measured bandwidths, and places the reduction across them.

An uplink limits the traffic of all hosts behind it, and MPI does not say which hosts share one. `find_racks` infers it:
hosts that reach each other much faster than they reach the fastest host form a rack. `place_in_racks` then has each
rack sum its own gradients first, so that one sum crosses the uplink instead of one gradient per node. Only one level of
racks is detected, and only where the uplink is at least `RACK_FACTOR` times slower than the links behind it.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpcps.policy.chunk_placement import HostRates, Placement, Volume, place_chunks

__all__ = ["MAX_FAN_IN", "RACK_FACTOR", "Rack", "RackPlacement", "find_racks", "place_in_racks"]

RACK_FACTOR = 2.5
"""Hosts form a rack if their mutual bandwidth is this many times their combined bandwidth to other hosts."""
MAX_FAN_IN = 32
"""More worker nodes than this reduce in *sections*, which act as racks, so that no host hears from all of them."""
_NUM_SAMPLED = 16
"""Hosts that a sweep measures before it looks for the boundaries between them."""
_SAME_FACTOR = 1.5
"""Two hosts whose bandwidths are within this factor agree, so the hosts between them are not measured."""
_MAX_SENDERS = 4
"""Hosts of a rack that send at once to measure its uplink."""
_MAX_FAILED_SEARCHES = 2
"""Maximum number of failed rack searches; each costs one measurement per host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rack:
    """The host indices of a rack in ascending order, and their combined bandwidth to other hosts."""

    hosts: tuple[int, ...]
    uplink_bytes_per_s: float


def find_racks(links: Sequence[float], measure: Callable[[int, Sequence[int]], float]) -> list[Rack]:
    """Return the racks, ordered by first host; empty if no uplink is much slower than the links behind it.

    The fastest host is the anchor. A host whose bandwidth to the anchor is far below that of its own link is behind an
    uplink, together with the hosts that it reaches quickly. All other hosts form the anchor's rack.

    Args:
        links: measured receive bandwidth of each host, in bytes per second.
        measure: returns the combined bandwidth to a receiver from the given senders.
    """
    anchor, *others = sorted(range(len(links)), key=lambda host: (-links[host], host))
    to_anchor = _sweep(anchor, others, links, measure)
    left = set(others)
    racks: list[Rack] = []
    num_failed = 0
    for lead in (host for host in others if links[host] >= RACK_FACTOR * to_anchor[host]):
        if lead not in left:
            continue
        slow = [
            host for host in others if host in left and host != lead and links[lead] >= RACK_FACTOR * to_anchor[host]
        ]
        rates = _sweep(lead, slow, links, measure)
        peers = [host for host in slow if rates[host] >= RACK_FACTOR * max(to_anchor[host], to_anchor[lead])]
        uplink = measure(anchor, [lead, *peers][:_MAX_SENDERS]) if peers else 0.0
        if peers and max(rates.values()) >= RACK_FACTOR * uplink:
            racks.append(Rack(hosts=tuple(sorted([lead, *peers])), uplink_bytes_per_s=uplink))
            left.difference_update(racks[-1].hosts)
        elif (num_failed := num_failed + 1) == _MAX_FAILED_SEARCHES:
            break
    if racks:
        rest = sorted(set(range(len(links))).difference(*(rack.hosts for rack in racks)))
        racks.append(Rack(hosts=tuple(rest), uplink_bytes_per_s=max(rack.uplink_bytes_per_s for rack in racks)))
    return sorted(racks, key=lambda rack: rack.hosts)


def _sweep(
    receiver: int, hosts: Sequence[int], links: Sequence[float], measure: Callable[[int, Sequence[int]], float]
) -> dict[int, float]:
    """Return each host's bandwidth to a receiver. Measurements take turns, so of many hosts only some are measured.

    Launchers number the hosts of a rack consecutively. The hosts between two that agree are therefore assumed to agree
    too, and a boundary is found by bisection.
    """
    if len(hosts) <= _NUM_SAMPLED:
        return {host: measure(receiver, [host]) for host in hosts}
    ordered = sorted(hosts)
    beside = bisect.bisect(ordered, receiver)
    samples = {(len(ordered) - 1) * number // (_NUM_SAMPLED - 1) for number in range(_NUM_SAMPLED)}
    samples |= {max(0, beside - 1), min(beside, len(ordered) - 1)}
    rates = {at: measure(receiver, [ordered[at]]) for at in sorted(samples)}
    gaps = list(itertools.pairwise(rates))
    while gaps:
        low, high = gaps.pop()
        slower, faster = sorted((rates[low], rates[high]))
        if faster <= _SAME_FACTOR * slower:
            rates |= {at: min(faster, links[ordered[at]]) for at in range(low + 1, high)}
        elif high - low > 1:
            middle = (low + high) // 2
            rates[middle] = measure(receiver, [ordered[middle]])
            gaps += [(low, middle), (middle, high)]
    return {ordered[at]: rate for at, rate in rates.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class RackPlacement(Placement):
    """A two-level placement. ``fractions`` are each host's part of its rack's reduction over the number of racks.

    Args:
        racks: host indices of each rack that has workers, worker nodes first.
        rack_fractions: the fraction of the cross-rack reduction that each rack performs.
    """

    racks: tuple[tuple[int, ...], ...]
    rack_fractions: tuple[float, ...]


def place_in_racks(hosts: Sequence[HostRates], volume: Volume) -> Placement:
    """Like `place_chunks`, but rack-aware: if workers share an uplink, each rack reduces internally first."""
    num_nodes = len(volume.push_bytes)
    members: dict[int, list[int]] = {}
    for number, host in enumerate(hosts):
        members.setdefault(host.rack, []).append(number)
    racks = [each for each in members.values() if each[0] < num_nodes]
    if len(racks) in (1, num_nodes):
        shared = {rack: hosts[each[0]].uplink_bytes_per_s / len(each) for rack, each in members.items()}
        shared[hosts[0].rack] = float("inf")
        capped = (min(host.link_bytes_per_s, shared[host.rack]) for host in hosts)
        flat = [dataclasses.replace(host, link_bytes_per_s=rate) for host, rate in zip(hosts, capped, strict=True)]
        if num_nodes <= MAX_FAN_IN:
            return place_chunks(flat, volume)
        return place_in_racks(_in_sections(flat, num_nodes), volume)
    between = place_chunks(
        [HostRates(link_bytes_per_s=hosts[rack[0]].uplink_bytes_per_s) for rack in racks],
        dataclasses.replace(volume, push_bytes=(volume.response_bytes,) * len(racks)),
    )
    fractions = [0.0] * len(hosts)
    seconds = between.seconds
    for rack in racks:
        pushes = tuple(volume.push_bytes[number] for number in rack if number < num_nodes)
        within = Placement(fractions=(1.0,), seconds=0.0)
        if len(pushes) > 1:
            within = place_chunks([hosts[number] for number in rack], dataclasses.replace(volume, push_bytes=pushes))
        for number, fraction in zip(rack, within.fractions, strict=False):
            fractions[number] = fraction / len(racks)
        seconds = max(seconds, within.seconds)
    return RackPlacement(
        fractions=tuple(fractions), seconds=seconds, racks=tuple(map(tuple, racks)), rack_fractions=between.fractions
    )


def _in_sections(hosts: Sequence[HostRates], num_nodes: int) -> list[HostRates]:
    """Divide the worker nodes, and the server hosts, evenly among sections that share no uplink."""
    num_sections = math.ceil(num_nodes / max(MAX_FAN_IN, math.sqrt(num_nodes)))
    sections = [number * num_sections // num_nodes for number in range(num_nodes)]
    sections += [number % num_sections for number in range(len(hosts) - num_nodes)]
    links = [0.0] * num_sections
    for host, section in zip(hosts, sections, strict=True):
        links[section] += host.link_bytes_per_s
    return [
        dataclasses.replace(host, rack=section, uplink_bytes_per_s=links[section])
        for host, section in zip(hosts, sections, strict=True)
    ]
