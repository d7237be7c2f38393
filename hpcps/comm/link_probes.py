"""Drives all measurements of links: a job's at start-up, later ones of a group, and those of ``hpcps doctor``.

One rank asks, and the progress threads of the others probe. To find a host's own link, it receives from up to
`PROBE_SENDERS` others at once. Hosts take turns within parallel blocks, which keeps the time independent of their
number. `find_racks` then looks for shared uplinks, and the links of each rack are measured again from within it.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np

from hpcps.comm.channel import Bytes, Channel, RequestHandle
from hpcps.core.units import KiB, MiB
from hpcps.exchange.endpoint import Measure, ReadClock, Request
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.racks import Rack, find_racks
from hpcps.policy.routing import even_rates
from hpcps.transport.base import NO_BYTES
from hpcps.transport.probe import PROBE_S, Bandwidth

__all__ = ["LinkProbes", "host_rates"]

PROBE_SENDERS = 4
_NUM_PINGS = 8
_PILOT_S = 0.01
_FIRST_PIECE_BYTES = 64 * KiB
_MIN_PIECE_BYTES = 8 * KiB
_MAX_PIECE_BYTES = 4 * MiB
_PIECES_PER_PROBE = 40
_LATENCY_BOUND_FACTOR = 2.0
"""If messages of four times the size raise the rate by this factor, latency has limited it."""
_SUM_BYTES_PER_S = 4e9
"""What one progress thread decodes and adds, at about a nanosecond per element."""


class LinkProbes:
    """Sends requests to the endpoints of any ranks, from the main thread.

    Args:
        channel: this rank's channel.
        seconds: the duration of a probe.
        wait: replaces the channel's own wait for some ``handles``.
    """

    def __init__(self, channel: Channel, *, seconds: float = PROBE_S, wait: Callable[..., None] | None = None) -> None:
        self._channel = channel
        self._seconds = seconds
        self._wait = wait or (lambda what, handles: channel.wait(lambda: all(each.done for each in handles), what))

    def ask(self, requests: Sequence[tuple[int, Request, Bytes]]) -> list[Bytes]:
        """Send requests with their bodies to some ranks, and return the response bodies."""
        handles = [RequestHandle() for _ in requests]
        bodies = [NO_BYTES] * len(requests)

        def respond(number: int, body: Bytes) -> None:
            bodies[number] = body
            self._channel.finish(handles[number])

        for number, (rank, request, body) in enumerate(requests):
            self._channel.exchange.request(rank, request, body, partial(respond, number))
        self._wait("the hosts of the gradient exchange to respond", handles=handles)
        return bodies

    def survey(self, hosts: Sequence[int], known: Sequence[Sequence[int]] | None) -> tuple[list[Bandwidth], list[Rack]]:
        """Return the link of each host, given by a rank, and the racks: the ``known`` ones, or else those it finds."""
        size = self._piece_bytes(hosts)
        links = self._own_links(hosts, size)

        def measure(host: int, senders: Sequence[int]) -> float:
            return self.receive({hosts[host]: [hosts[each] for each in senders]}, size)[hosts[host]].bytes_per_s

        if known is None:
            racks = find_racks([links[host].bytes_per_s for host in hosts], measure) if len(hosts) > 2 else []
        else:
            uplinks = [measure(known[number - 1][0], rack) for number, rack in enumerate(known)]
            racks = [Rack(hosts=tuple(a), uplink_bytes_per_s=b) for a, b in zip(known, uplinks, strict=True)]
        for rack in racks:  # senders from another rack measured the uplink instead
            if len(members := [hosts[each] for each in rack.hosts]) > 1:
                links |= self._own_links(members, self._piece_bytes(members))
        return [links[host] for host in hosts], racks

    def receive(self, senders: Mapping[int, Sequence[int]], piece_bytes: int = 0) -> dict[int, Bandwidth]:
        """Measure, all at once, what each rank receives from its concurrent senders; by default in fitting pieces."""
        sizes = dict.fromkeys(senders, piece_bytes) if piece_bytes else self._pilot(senders)
        return self._probe({rank: Measure(senders[rank][:PROBE_SENDERS], sizes[rank], self._seconds) for rank in sizes})

    def clocks_ahead_s(self, ranks: Sequence[int]) -> list[float]:
        """Return how far the clocks of some ranks are ahead of this one's, by the fastest of a few round trips."""
        trips = []
        for _ in range(_NUM_PINGS):
            sent_s = time.time()
            clocks = np.concatenate(self.ask([(rank, ReadClock(), NO_BYTES) for rank in ranks])).view(np.float64)
            took_s = time.time() - sent_s
            trips.append((took_s, (clocks - sent_s - took_s / 2).tolist()))
        return list(min(trips)[1])

    def _piece_bytes(self, hosts: Sequence[int]) -> int:
        """The pieces of the slowest link. Larger ones from a slow sender would reach a fast host in bursts."""
        return min(self._pilot({host: [hosts[number - 1]] for number, host in enumerate(hosts)}).values())

    def _pilot(self, senders: Mapping[int, Sequence[int]]) -> dict[int, int]:
        """Size the pieces by short probes: small enough for many to arrive, but large enough to hide the latency."""
        sizes = {}
        size = _FIRST_PIECE_BYTES
        least_bytes = _MIN_PIECE_BYTES
        rates = dict.fromkeys(senders, 0.0)
        while rates and size <= _MAX_PIECE_BYTES:
            for rank, link in self._probe({each: Measure(senders[each], size, _PILOT_S) for each in rates}).items():
                if link.bytes_per_s >= _LATENCY_BOUND_FACTOR * rates.pop(rank):
                    rates[rank] = link.bytes_per_s
                    wanted = link.bytes_per_s * PROBE_S / _PIECES_PER_PROBE
                    sizes[rank] = int(np.clip(wanted, least_bytes, _MAX_PIECE_BYTES))
            least_bytes = size = 4 * size
        return sizes

    def _own_links(self, hosts: Sequence[int], piece_bytes: int) -> dict[int, Bandwidth]:
        """Hosts take turns within parallel blocks of five to nine."""
        blocks = [each.tolist() for each in np.array_split(hosts, max(1, len(hosts) // (PROBE_SENDERS + 1)))]
        links: dict[int, Bandwidth] = {}
        for turn in range(len(blocks[0])):
            rotations = [block[turn:] + block[:turn] for block in blocks if turn < len(block)]
            links |= self.receive({rank: rest for rank, *rest in rotations}, piece_bytes)
        return links

    def _probe(self, probes: Mapping[int, Measure]) -> dict[int, Bandwidth]:
        bodies = self.ask([(rank, probe, NO_BYTES) for rank, probe in probes.items()])
        found = (msgspec.msgpack.decode(body.data, type=Bandwidth) for body in bodies)
        return dict(zip(probes, found, strict=True))


def host_rates(links: Sequence[Bandwidth], racks: Sequence[Rack]) -> list[HostRates]:
    """Turn the result of `LinkProbes.survey` into the input of the cost model. Similar links count as equal."""
    even = even_rates([link.bytes_per_s for link in links])
    rates = [HostRates(link_bytes_per_s=each, sum_bytes_per_s=_SUM_BYTES_PER_S) for each in even]
    for number, rack in enumerate(racks):
        for host in rack.hosts:
            rates[host] = replace(rates[host], rack=number, uplink_bytes_per_s=rack.uplink_bytes_per_s)
    return rates
