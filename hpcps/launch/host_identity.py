"""Tells which names and addresses belong to this host, and so which hosts a job's endpoints mean.

``python -m hpcps.launch.host_identity NAME...`` prints that for ``hpcps launch``, which runs it on other hosts.
"""

from __future__ import annotations

import contextlib
import json
import re
import socket
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass

from hpcps.core.endpoints import as_address, host_of, match_name
from hpcps.errors import LaunchError
from hpcps.launch.sockets import host_addresses

__all__ = ["HOSTNAMES_VARIABLE", "Identity", "addresses_of", "is_own", "locate_endpoints", "name_of", "own_identity"]

HOSTNAMES_VARIABLE = "HPCPS_ENDPOINT_HOSTNAMES"
"""JSON from ``hpcps launch``: what the hosts of endpoints call themselves. Ranks could not tell an alias of ssh."""
_PREFIX = "hpcps-host: "


@dataclass(frozen=True, slots=True)
class Identity:
    """What a host calls itself, its IPv4 addresses, and which of the names that it was asked for are its own."""

    hostname: str
    addresses: tuple[str, ...]
    claimed: tuple[str, ...] = ()

    def encode(self) -> str:
        """One line."""
        return f"{_PREFIX}{json.dumps(astuple(self))}"

    @classmethod
    def find(cls, output: str) -> Identity | None:
        """Read the result of `encode` from a launcher's output, if it is there."""
        found = re.search(rf"{_PREFIX}(\[.*\])", output)
        if found is None:
            return None
        hostname, addresses, claimed = json.loads(found[1])
        return cls(hostname, tuple(addresses), tuple(claimed))


def own_identity(hosts: Iterable[str] = ()) -> Identity:
    """This host's identity, with those of ``hosts`` that name it."""
    return Identity(socket.gethostname(), tuple(sorted(host_addresses())), tuple(filter(is_own, hosts)))


def addresses_of(host: str) -> list[str]:
    """The addresses of a name, none if it does not resolve; for an address, that one."""
    if as_address(host):
        return [host]
    try:
        return [str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []


def name_of(address: str) -> str:
    """The name of an address; empty if it has none."""
    try:
        return socket.gethostbyaddr(address)[0]
    except OSError:
        return ""


def is_own(host: str) -> bool:
    """Whether a name or an address leads to this host."""
    return host.lower() == socket.gethostname().lower() or any(map(_is_own_address, addresses_of(host)))


def _is_own_address(text: str) -> bool:
    address = as_address(text)
    if address is not None and address.is_loopback:
        return True
    with contextlib.suppress(OSError):
        family, kind, _, _, target = socket.getaddrinfo(text, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(target)
            # With ip_nonlocal_bind any address can be bound, but a foreign IPv4 one has no route. No packet is sent.
            probe.connect(probe.getsockname())
        return True
    return False


def locate_endpoints(
    endpoints: Sequence[str],
    environ: Mapping[str, str],
    *,
    hosts: Sequence[str],
    rank: int,
    gather: Callable[[str], list[str]],
) -> tuple[str, ...]:
    """Replace each endpoint by the hostname of its host. One that no host of the job claims stays as it is.

    Args:
        endpoints: names or addresses, with or without ports.
        environ: the environment.
        hosts: the hostname of each rank.
        rank: this rank.
        gather: returns the texts of all ranks, given this one's.

    Raises:
        LaunchError: several hosts claim an endpoint.

    Collective: all ranks, same endpoints.
    """
    hostnames = set(hosts)
    from_launch = json.loads(environ.get(HOSTNAMES_VARIABLE, "{}"))
    found = {host: match_name(from_launch.get(host, host), hostnames) for host in map(host_of, endpoints)}
    if unknown := [host for host, hostname in found.items() if hostname is None]:
        asked = unknown if hosts.index(hosts[rank]) == rank else []  # one rank resolves the names for its host
        own = [host for host in asked if host == environ.get("SLURMD_NODENAME") or is_own(host)]
        for hostname, claims in zip(hosts, gather(" ".join(own)), strict=True):
            for host in claims.split():
                if found[host] is not None:
                    raise LaunchError(
                        f"cannot find the host of endpoint {host!r}: both {found[host]} and {hostname} have that name"
                        " or address, need one host; write its hostname, or an address that only it has"
                    )
                found[host] = hostname
    return tuple(found[host_of(endpoint)] or endpoint for endpoint in endpoints)


if __name__ == "__main__":
    sys.stdout.write(f"{own_identity(sys.argv[1:]).encode()}\n")
