"""Finds peers that do not respond while MPI connects the ranks, the usual symptom of a firewall between nodes."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

__all__ = ["call_after", "host_addresses", "on_timeout", "silent_peers", "warn_of_silent_peers"]

_SIOCGIFADDR = 0x8915

_SYN_SENT = "02"
"""The state of an unanswered connection attempt in /proc/net/tcp."""


def silent_peers(process: Path = Path("/proc/self")) -> list[str]:
    """``address:port`` of each unanswered connection attempt of this process."""
    own = set()
    for entry in (process / "fd").iterdir():
        with suppress(OSError):  # the descriptor of the listing itself is closed by now
            own.add(os.readlink(entry))
    found = []
    for line in (process / "net" / "tcp").read_text().splitlines()[1:]:
        _, _, peer, state, *_, inode = line.split()[:10]
        if state == _SYN_SENT and f"socket:[{inode}]" in own:
            address, port = peer.split(":")
            found.append(f"{socket.inet_ntoa(struct.pack('=I', int(address, 16)))}:{int(port, 16)}")
    return sorted(set(found))


def call_after(seconds: float, function: Callable[[], None]) -> threading.Timer:
    """Call a function after a delay, from a daemon thread."""
    timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), function)
    timer.daemon = True
    timer.start()
    return timer


@contextmanager
def on_timeout(after_s: float, then: Callable[[], None]) -> Iterator[None]:
    """Call a function once if the block takes longer than ``after_s`` seconds."""
    timer = call_after(after_s, then)
    try:
        yield
    finally:
        timer.cancel()


def warn_of_silent_peers(rank: int, *, after_s: float) -> AbstractContextManager[None]:
    """If the block takes longer than ``after_s`` seconds, print the peers that have not responded to this rank."""

    def warn() -> None:
        with suppress(OSError):
            peers = silent_peers()
            if peers:
                sys.stderr.write(
                    f"hpcps: rank {rank} on {socket.gethostname()} has waited {after_s:.0f} s for {', '.join(peers)},"
                    " which does not respond; open the ports between the nodes (is there a firewall?), or name their"
                    " common network: OMPI_MCA_btl_tcp_if_include=ib0\n"
                )
                sys.stderr.flush()

    return on_timeout(after_s, warn)


def host_addresses() -> list[str]:
    """The IPv4 addresses of this host, loopback last."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in reversed(socket.if_nameindex()):
            with suppress(OSError):  # the interface has no address
                response = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                found.append(socket.inet_ntoa(response[20:24]))
    return found
