"""Makes the settings that have a value per worker or server follow their hosts, after a restart on other hosts."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from hpcps.core.config import RunConfig
from hpcps.core.emulation import Emulation
from hpcps.launch.layout import Layout

__all__ = ["follow_hosts"]

_T = TypeVar("_T")


def follow_hosts(config: RunConfig, *, first: Layout, now: Layout) -> RunConfig:
    """The settings for the ranks of ``now``, from those for ``first``, in which spare hosts stand for the lost ones."""
    workers = _origins(first.workers, now.workers)
    servers = _origins(first.servers, now.servers)
    if workers is None or servers is None:  # another job of the script has other roles
        return config

    def by_worker(values: tuple[_T, ...]) -> tuple[_T, ...]:
        return tuple(values[index] for index in workers) if len(values) == len(first.workers) else values

    holders = tuple(servers.index(index) if index in servers else index for index in config.routing.servers)
    return replace(
        config,
        precision=by_worker(config.precision),
        capacity=replace(config.capacity, prior=by_worker(config.capacity.prior)),
        partition=replace(config.partition, caps=by_worker(config.partition.caps)),
        routing=replace(config.routing, servers=holders),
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
