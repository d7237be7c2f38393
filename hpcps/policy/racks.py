"""Hosts behind a shared uplink: how they are found from measured rates, and who sums what where there are some."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpcps.policy.chunk_placement import HostRates, Placement, Volume, place_chunks

__all__ = ["APART", "Rack", "RackPlacement", "find_racks", "place_in_racks"]

APART = 2.5
"""Hosts are a rack when they reach each other at so many times the rate at which all of them reach the others."""
_MOST_SENDERS = 4
_MOST_FALSE_LEADS = 2
"""Searches for a rack that may find none: each costs a measurement for every host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rack:
    """Indices of some hosts, ascending, and the bytes a second that they send to other hosts together."""

    hosts: tuple[int, ...]
    uplink_bytes_per_s: float


def find_racks(links: Sequence[float], measure: Callable[[int, Sequence[int]], float]) -> list[Rack]:
    """The racks, in the order of their first hosts; none where no uplink is much slower than the links behind it.

    The fastest host is the anchor. A host that reaches it much more slowly than its own link allows is behind an
    uplink, with those that it reaches quickly. All other hosts are the anchor's rack.

    Args:
        links: by host, bytes a second that it was seen to receive.
        measure: given a receiver and some senders, the bytes a second that they send it together.
    """
    anchor, *others = sorted(range(len(links)), key=lambda host: (-links[host], host))
    to_anchor = {host: measure(anchor, [host]) for host in others}
    racks: list[Rack] = []
    num_false = 0
    for lead in (host for host in others if links[host] >= APART * to_anchor[host]):
        left = [host for host in others if not any(host in rack.hosts for rack in racks)]
        if lead not in left:
            continue
        slow = [host for host in left if host != lead and links[lead] >= APART * to_anchor[host]]
        rates = {host: measure(lead, [host]) for host in slow}
        mates = [host for host in slow if rates[host] >= APART * max(to_anchor[host], to_anchor[lead])]
        uplink = measure(anchor, [lead, *mates][:_MOST_SENDERS]) if mates else 0.0
        if mates and max(rates.values()) >= APART * uplink:
            racks.append(Rack(hosts=tuple(sorted([lead, *mates])), uplink_bytes_per_s=uplink))
        elif (num_false := num_false + 1) == _MOST_FALSE_LEADS:
            break
    if racks:
        rest = sorted(set(range(len(links))).difference(*(rack.hosts for rack in racks)))
        racks.append(Rack(hosts=tuple(rest), uplink_bytes_per_s=max(rack.uplink_bytes_per_s for rack in racks)))
    return sorted(racks, key=lambda rack: rack.hosts)


@dataclass(frozen=True, slots=True, kw_only=True)
class RackPlacement(Placement):
    """``fractions`` are of each host's work on the sums of its rack, over the number of racks.

    Args:
        racks: indices of the hosts of each rack that has workers, their nodes first.
        rack_fractions: by rack, the fraction that it sums over all racks.
    """

    racks: tuple[tuple[int, ...], ...]
    rack_fractions: tuple[float, ...]


def place_in_racks(hosts: Sequence[HostRates], volume: Volume) -> Placement:
    """As `place_chunks`, for hosts in any racks. Where workers share an uplink each rack sums first."""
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
