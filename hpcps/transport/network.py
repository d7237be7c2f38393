"""How each host reaches the first server: by which interface, which way, how quickly. Measured while a job starts.

A job that quietly uses the wrong network loses days: so the run says it in its first lines. One rank a host sends to
the first server, host after host, and looks which interface counted the bytes.
"""

from __future__ import annotations

import json
import statistics
import time
from dataclasses import asdict
from pathlib import Path

import numpy as np
from mpi4py import MPI

from hpcps.core.cluster import HostLink
from hpcps.core.units import MiB
from hpcps.transport.tags import Tag
from hpcps.transport.world import World, gather_texts

__all__ = ["PROBE_BYTES", "SURE_PIECES", "measure_links", "receive_probe", "send_probe"]

PROBE_BYTES = MiB
"""Of a piece."""
_ENOUGH_S = 0.025
"""Of sending: far above a start-up of a connection and the burst that a switch lets through."""
SURE_PIECES = 10
"""So many tell their spread."""
_MOST_PIECES = 64
_SMALLEST_FRAC = 0.5
"""An interface that counted less of the bytes did not carry them."""


def measure_links(world: World, server: int, *, shares_memory: bool, least_pieces: int = 1) -> tuple[HostLink, ...]:
    """The links of all hosts, in the order of their first ranks. Collective: all ranks.

    Args:
        world: the opened world, which no other thread uses.
        server: world rank of the first server.
        shares_memory: ranks of this host read each other's memory.
        least_pieces: that each host times.
    """
    hosts: dict[str, int] = {}
    for rank, facts in enumerate(world.ranks):
        hosts.setdefault(facts.host, rank)
    home = world.ranks[server].host
    own = ""
    for host, sender in hosts.items():
        if host == home:
            if world.rank == sender:
                own = _text(HostLink(host=host, way="shared memory" if shares_memory else "messages"))
        elif world.rank == server:
            receive_probe(world, sender)
        elif world.rank == sender:
            own = _text(_link(host, *send_probe(world, server, least_pieces=least_pieces)))
    found = [HostLink(**json.loads(text)) for text in gather_texts(world.control, own) if text]
    order = list(hosts)
    return tuple(sorted(found, key=lambda link: order.index(link.host)))


def _text(link: HostLink) -> str:
    return json.dumps(asdict(link))


def _link(host: str, interface: str, seconds: list[float]) -> HostLink:
    mean_s = statistics.fmean(seconds)
    error_s = statistics.stdev(seconds) / len(seconds) ** 0.5 if len(seconds) > 1 else 0.0
    return HostLink(
        host=host, way="messages", interface=interface, bytes_per_s=PROBE_BYTES / mean_s, error_frac=error_s / mean_s
    )


def send_probe(world: World, receiver: int, *, least_pieces: int = 1) -> tuple[str, list[float]]:
    """Send pieces to a rank that receives the probe, each answered, until enough time is over.

    Returns: the interface that carried them, empty: none of this host's did; and the seconds of each piece but the
        first, which opens the connection.
    """
    piece, word = np.zeros(PROBE_BYTES, np.uint8), np.zeros(1, np.uint8)
    world.data.Recv([word, MPI.BYTE], source=receiver, tag=Tag.PROBE)
    before, seconds = _sent_bytes(), list[float]()
    while len(seconds) <= _MOST_PIECES and (len(seconds) <= least_pieces or sum(seconds[1:]) < _ENOUGH_S):
        began_s = time.monotonic()
        world.data.Send([piece, MPI.BYTE], dest=receiver, tag=Tag.PROBE)
        world.data.Recv([word, MPI.BYTE], source=receiver, tag=Tag.PROBE)
        seconds.append(time.monotonic() - began_s)
    world.data.Send([piece[:0], MPI.BYTE], dest=receiver, tag=Tag.PROBE)
    counted = {name: sent - before.get(name, 0) for name, sent in _sent_bytes().items()}
    name = max(counted, key=lambda each: counted[each], default="")
    carried = counted.get(name, 0) > _SMALLEST_FRAC * len(seconds) * PROBE_BYTES
    return name if carried else "", seconds[1:]


def receive_probe(world: World, sender: int) -> None:
    """Answer what another rank sends by ``send_probe``."""
    piece, word, status = np.empty(PROBE_BYTES, np.uint8), np.zeros(1, np.uint8), MPI.Status()
    while True:
        world.data.Send([word, MPI.BYTE], dest=sender, tag=Tag.PROBE)
        world.data.Recv([piece, MPI.BYTE], source=sender, tag=Tag.PROBE, status=status)
        if status.Get_count(MPI.BYTE) == 0:
            return


def _sent_bytes() -> dict[str, int]:
    """What each interface of this host sent so far."""
    counters = Path("/sys/class/net").glob("*/statistics/tx_bytes")
    return {path.parts[-3]: int(path.read_text()) for path in counters}
