"""Finds the hosts of a running job that its endpoints mean, whichever launcher has started it."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence

from hpcps.core.endpoints import host_of, match_name
from hpcps.errors import LaunchError
from hpcps.launch.host_identity import HOSTNAMES_VARIABLE, is_own

__all__ = ["locate_endpoints"]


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
