"""Detects racks (hosts behind a shared uplink) from measured bandwidths, and places the reduction across them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpcps.policy.chunk_placement import HostRates, Placement, Volume, place_chunks

__all__ = ["RACK_FACTOR", "Rack", "RackPlacement", "find_racks", "place_in_racks"]

RACK_FACTOR = 2.5
"""Hosts form a rack if their mutual bandwidth is this many times their combined bandwidth to other hosts."""
_MAX_SENDERS = 4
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
    to_anchor = {host: measure(anchor, [host]) for host in others}
    racks: list[Rack] = []
    num_failed = 0
    for lead in (host for host in others if links[host] >= RACK_FACTOR * to_anchor[host]):
        left = [host for host in others if not any(host in rack.hosts for rack in racks)]
        if lead not in left:
            continue
        slow = [host for host in left if host != lead and links[lead] >= RACK_FACTOR * to_anchor[host]]
        rates = {host: measure(lead, [host]) for host in slow}
        peers = [host for host in slow if rates[host] >= RACK_FACTOR * max(to_anchor[host], to_anchor[lead])]
        uplink = measure(anchor, [lead, *peers][:_MAX_SENDERS]) if peers else 0.0
        if peers and max(rates.values()) >= RACK_FACTOR * uplink:
            racks.append(Rack(hosts=tuple(sorted([lead, *peers])), uplink_bytes_per_s=uplink))
        elif (num_failed := num_failed + 1) == _MAX_FAILED_SEARCHES:
            break
    if racks:
        rest = sorted(set(range(len(links))).difference(*(rack.hosts for rack in racks)))
        racks.append(Rack(hosts=tuple(rest), uplink_bytes_per_s=max(rack.uplink_bytes_per_s for rack in racks)))
    return sorted(racks, key=lambda rack: rack.hosts)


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
    members = {
        rack: [number for number, host in enumerate(hosts) if host.rack == rack]
        for rack in dict.fromkeys(host.rack for host in hosts)
    }
    racks = [each for each in members.values() if each[0] < num_nodes]
    if len(racks) in (1, num_nodes):
        shared = {rack: hosts[each[0]].uplink_bytes_per_s / len(each) for rack, each in members.items()}
        shared[hosts[0].rack] = float("inf")
        capped = (min(host.link_bytes_per_s, shared[host.rack]) for host in hosts)
        return place_chunks(
            [dataclasses.replace(host, link_bytes_per_s=rate) for host, rate in zip(hosts, capped, strict=True)], volume
        )
    between = place_chunks(
        [HostRates(link_bytes_per_s=hosts[rack[0]].uplink_bytes_per_s) for rack in racks],
        dataclasses.replace(volume, push_bytes=(volume.reply_bytes,) * len(racks)),
    )
    fractions, seconds = [0.0] * len(hosts), between.seconds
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
