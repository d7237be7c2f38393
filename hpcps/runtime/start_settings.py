"""Adapts a job's settings to where it starts: its directory, its endpoints' hosts, and those left after a loss."""

from __future__ import annotations

import json
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from hpcps.core.config import RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.endpoints import host_of, match_name
from hpcps.core.paths import absolute_path
from hpcps.core.settings import Resolved
from hpcps.errors import LaunchError
from hpcps.launch.host_identity import HOSTNAMES_VARIABLE, is_own
from hpcps.launch.layout import Layout

__all__ = ["SCRIPT", "follow_hosts", "locate_endpoints", "with_absolute_paths"]

_T = TypeVar("_T")

SCRIPT = "script"
"""Source of the settings that the script passes to ``hpcps.init``."""


def with_absolute_paths(resolved: Resolved, start_dir: str) -> RunConfig:
    """The settings with absolute paths, and with ``checkpoint.default_dir`` applied.

    Args:
        resolved: the settings; the script's own paths are relative to the current directory.
        start_dir: the directory that other paths are relative to; empty: the current one.
    """
    config = resolved.config

    def path(name: str, text: str) -> str:
        return absolute_path(text, "" if resolved.sources[name] == SCRIPT else start_dir)

    board = config.log.tensorboard
    default_dir = "" if config.ddp else path("checkpoint.default_dir", config.checkpoint.default_dir)
    checkpoint_dir = path("checkpoint.dir", config.checkpoint.dir) or default_dir
    start_from = path("checkpoint.start_from", config.checkpoint.start_from)
    return config.replace(
        checkpoint=config.checkpoint.replace(dir=checkpoint_dir, default_dir=default_dir, start_from=start_from),
        log=config.log.replace(
            dir=path("log.dir", config.log.dir),
            tensorboard=board if "://" in board else path("log.tensorboard", board),
        ),
        tables=config.tables.replace(dir=path("tables.dir", config.tables.dir)),
        emulate=config.emulate.replace(trace=path("emulate.trace", config.emulate.trace)),
    )


def follow_hosts(config: RunConfig, *, first: Layout, now: Layout) -> RunConfig:
    """The settings for the ranks of ``now``, from those for ``first``, in which spare hosts stand for the lost ones."""
    workers = _origins(first.workers, now.workers)
    servers = _origins(first.servers, now.servers)
    if workers is None or servers is None:  # another job of the script has other roles
        return config

    def by_worker(values: tuple[_T, ...]) -> tuple[_T, ...]:
        return tuple(values[index] for index in workers) if len(values) == len(first.workers) else values

    holders = tuple(servers.index(index) if index in servers else index for index in config.routing.servers)
    return config.replace(
        precision=by_worker(config.precision),
        capacity=config.capacity.replace(prior=by_worker(config.capacity.prior)),
        partition=config.partition.replace(caps=by_worker(config.partition.caps)),
        routing=config.routing.replace(servers=holders),
        emulate=Emulation(config).renumbered(workers, servers, by_worker=by_worker),
    )


def _origins(first: Sequence[str], now: Sequence[str]) -> list[int] | None:
    """For each rank of a role, its index in the first attempt; None if the hosts do not match."""
    if sorted(filter(None, first)) != sorted(now):
        return None
    indices: dict[str, deque[int]] = defaultdict(deque)
    for index, host in enumerate(first):
        indices[host].append(index)
    return [indices[host].popleft() for host in now]


# Finds the hosts of a running job that its endpoints mean, whichever launcher has started it.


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
