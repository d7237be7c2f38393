"""Reads endpoints and host lists. It resolves no name; `hpcps.launch.host_identity` does."""

from __future__ import annotations

import ipaddress
import itertools
import math
import re
from collections.abc import Collection, Sequence

from hpcps.errors import ConfigError

__all__ = ["as_address", "expand_hosts", "host_of", "match_name"]

_ENDPOINT = re.compile(r"(?:\[(?P<ipv6>[^\]]*:[^\]]*)\]|(?P<host>(?!-)[^\s,:/\[\]]+))(?::(?P<port>[0-9]{1,5}))?")

_MAX_HOSTS = 65536
"""Slurm's own limit for a range; it keeps a typo from exhausting the memory."""
_BRACKETS = re.compile(r"\[([\d,-]+)\]", re.ASCII)
_RANGE = re.compile(r"(\d{1,18})(?:-(\d{1,18}))?")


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


# Expands host lists in Slurm's notation, such as ``gpu[01-04,07].example``.


def expand_hosts(entries: Sequence[str]) -> tuple[str, ...]:
    """One entry per host, in order. Entries that were split at a comma inside brackets are joined again.

    Raises:
        ConfigError: a range is malformed or descending, or there are too many hosts.
    """
    hosts: list[str] = []
    for entry in re.findall(r"(?:\[[^\[\]]*\]|[^,])+", ",".join(entries)):
        pieces = _BRACKETS.split(entry)
        ranges = [[_range(text, entry) for text in piece.split(",")] for piece in pieces[1::2]]
        count = len(hosts) + math.prod(sum(len(numbers) for numbers, _ in group) for group in ranges)
        if count > _MAX_HOSTS:
            raise ConfigError(f"cannot read host list {entry!r}: got {count} hosts, need at most {_MAX_HOSTS}")
        texts = ([f"{number:0{width}d}" for numbers, width in group for number in numbers] for group in ranges)
        for chosen in itertools.product(*texts):
            pieces[1::2] = chosen
            hosts.append("".join(pieces))
    return tuple(hosts)


def _range(text: str, entry: str) -> tuple[range, int]:
    """The numbers of ``01-04`` or ``7``, and the width that they are padded to."""
    match = _RANGE.fullmatch(text)
    if match is None or int(match[2] or match[1]) < int(match[1]):
        raise ConfigError(
            f"cannot read host list {entry!r}: got {text!r}, need a number or an ascending range; write for example"
            " gpu[01-04,07]"
        )
    return range(int(match[1]), int(match[2] or match[1]) + 1), len(match[1])
