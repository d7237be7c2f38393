"""Adapts a job's settings to where it starts: its directory, and the hosts that are left after a loss."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import TypeVar

from hpcps.core.config import RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.paths import absolute_path
from hpcps.core.settings import Resolved
from hpcps.launch.layout import Layout

__all__ = ["SCRIPT", "follow_hosts", "with_absolute_paths"]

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
