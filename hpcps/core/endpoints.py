"""Reads the endpoints of workers and servers. It resolves no name; `hpcps.launch.host_identity` does."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection

from hpcps.errors import ConfigError

__all__ = ["as_address", "host_of", "match_name"]

_ENDPOINT = re.compile(r"(?:\[(?P<ipv6>[^\]]*:[^\]]*)\]|(?P<host>(?!-)[^\s,:/\[\]]+))(?::(?P<port>[0-9]{1,5}))?")


def as_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The address that a text spells; None for a name."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def host_of(endpoint: str) -> str:
    """The name or address in ``host``, ``host:port`` or ``[IPv6]:port``. The port is only validated: MPI picks its own.

    Raises:
        ConfigError: the endpoint has another form, or its address belongs to no single host.
    """
    text = endpoint.strip()
    found = _ENDPOINT.fullmatch(text)
    host = (found["ipv6"] or found["host"]) if found else text
    address = as_address(host)
    is_name = bool(found and found["host"]) and not re.fullmatch(r"\d*\.[\d.]*", host)
    if not (address or is_name) or (found and not 1 <= int(found["port"] or 1) <= 65535):
        raise ConfigError(
            f"cannot read endpoint {endpoint!r}: need host or host:port with a name or an IP address, and a port of 1"
            " to 65535; write for example node1:6000, 10.0.0.1:6000 or [fd00::1]:6000"
        )
    if address and (address.is_unspecified or address.is_multicast):
        raise ConfigError(
            f"cannot use endpoint {endpoint!r}: {address} is no single host; write the host's own address"
        )
    return str(address or host)


def match_name(host: str, names: Collection[str]) -> str | None:
    """The only one of some host names that equals ``host``, in any letter case. Either may omit the domain."""
    if host in names:
        return host
    wanted = host.lower().removesuffix(".")
    matches = [
        name
        for name in names
        if name.lower() in (wanted, wanted.partition(".")[0]) or name.lower().partition(".")[0] == wanted
    ]
    return matches[0] if len(matches) == 1 and not as_address(host) else None
