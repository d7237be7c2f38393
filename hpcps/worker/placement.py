"""Where shards are, as workers know it: the first route from rules and servers' facts, alike on all, and its changes.

Refuses to measure or to move: servers tell what they can do, and the coordinator moves shards later.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from hpcps.compression.rules import CodecRules
from hpcps.core.config import RunConfig
from hpcps.core.plan import WIRE_DTYPES, Roles, Route, TensorSpec
from hpcps.core.units import format_bytes
from hpcps.errors import ConfigError, PlanError, ProtocolError
from hpcps.policy.config import RoutingConfig
from hpcps.policy.routing import PlaceShards, shard_size
from hpcps.protocol.control import RouteChange, ServerFacts

__all__ = ["check_memory", "check_servers", "place_shards", "rerouted", "with_rules"]


def place_shards(
    tensors: tuple[TensorSpec, ...],
    *,
    config: RunConfig,
    roles: Roles,
    facts: Mapping[int, ServerFacts],
    num_moments: int,
    link_bytes_per_s: float = 0.0,
) -> Route:
    """Cut the tensors into shards and give each a server.

    One process has nothing to send piece by piece, so it keeps each dtype in one shard.

    Args:
        tensors: the model's trainable tensors in registration order.
        config: the run's settings.
        roles: who serves and who works.
        facts: what each server can do, by index; nothing in one process.
        num_moments: numbers that the optimizer remembers of an element.
        link_bytes_per_s: rate of the slowest link between hosts; 0: there is one host.
    """
    model_bytes = sum(spec.numel * WIRE_DTYPES[spec.dtype] for spec in tensors)
    by_size = shard_size(
        model_bytes,
        num_workers=len(roles.workers),
        num_servers=len(roles.servers),
        link_bytes_per_s=link_bytes_per_s,
    )
    shard_bytes = max(1024, model_bytes) if roles.embedded else config.comm.shard_bytes or by_size
    known = [facts[server] for server in sorted(facts)]
    return PlaceShards(
        len(roles.servers),
        shard_bytes=shard_bytes,
        # where links are the limit, a quicker processor is no reason to send more through one of them
        rates=[min(each.bytes_per_s, link_bytes_per_s or each.bytes_per_s) for each in known],
        servers=() if roles.embedded else config.routing.servers,
        memory=[each.memory_bytes for each in known],
        # values and a gradient that comes; where a step waits for no answer, earlier values that are still read; where
        # groups differ in pace, the sum of an open window
        held_copies=2 + num_moments + (config.sync_mode != "sync" or config.overlap > 0) + (config.sync_mode != "sync"),
    ).decide(tensors)


def check_memory(tensors: Sequence[TensorSpec], *, rank: int, free_bytes: int) -> None:
    """Check that a worker can hold gradients beside its model: all of them, and the one that autograd just made.

    Args:
        tensors: the model's trainable tensors.
        rank: this worker.
        free_bytes: what its host leaves it, 0: unknown.

    Raises:
        PlanError: it cannot.
    """
    sizes = [spec.numel * WIRE_DTYPES[spec.dtype] for spec in tensors]
    needed = sum(sizes) + max(sizes, default=0)
    if 0 < free_bytes < needed:
        raise PlanError(
            f"cannot train at rank {rank}: gradients need {format_bytes(needed)} beside the model, the host has"
            f" {format_bytes(free_bytes)} for this worker; use fewer workers a host, or hosts with more memory",
            rank=rank,
        )


def with_rules(
    tensors: tuple[TensorSpec, ...], others: Collection[str], *, config: RunConfig, roles: Roles
) -> tuple[TensorSpec, ...]:
    """Give each tensor the codec that the rules name; one process has no link, so it sends all as it is."""
    codecs = CodecRules(config.compression).decide(tensors, others)
    if roles.embedded:
        return tensors
    return tuple(dataclasses.replace(spec, codec=codec) for spec, codec in zip(tensors, codecs, strict=True))


def check_servers(servers: Sequence[int], *, route: Route, routing: RoutingConfig) -> None:
    """Check that shards may move to these servers.

    Args:
        servers: indices of servers.
        route: the route in force.
        routing: the settings of moves.

    Raises:
        ConfigError: they may not.
    """
    number = route.num_servers
    if not servers or len(set(servers)) < len(servers) or not all(0 <= server < number for server in servers):
        raise ConfigError(
            f"cannot use servers {list(servers)}: need at least one, each once, from 0 to {number - 1}; correct"
            " the list"
        )
    if not routing.move and {shard.server for shard in route.shards if not shard.pinned} - set(servers):
        raise ConfigError(
            f"cannot use servers {list(servers)}: routing.move is off, so every shard stays where it is; switch it on"
        )


def rerouted(route: Route, change: RouteChange) -> Route:
    """The route after a change.

    Args:
        route: the route in force.
        change: what the coordinator told.

    Raises:
        ProtocolError: a shard or server does not exist.
    """
    moves = list(zip(change.keys, change.servers, strict=False))
    fits = all(0 <= key < len(route.shards) and 0 <= server < route.num_servers for key, server in moves)
    if not fits or len(change.keys) != len(change.servers):
        raise ProtocolError(
            f"cannot follow a change of the route: {change}, need shards below {len(route.shards)} and servers below"
            f" {route.num_servers}; run the same hpcps on every rank",
            op="move",
        )
    for key, server in moves:
        route = route.moved(key, server=server, epoch=change.epoch)
    return route
