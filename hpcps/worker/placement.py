"""A worker's view of shard placement: the initial route, which all workers compute identically, and its updates.

This module neither measures nor migrates: servers report their capacity, and the coordinator migrates shards later.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from hpcps.compression.rules import AUTO, CodecRules, choose_codec, default_codec
from hpcps.core.codecs import NONE
from hpcps.core.config import RoutingConfig, RunConfig
from hpcps.core.layout import WIRE_DTYPES, Roles, Route, TensorSpec
from hpcps.core.units import MiB, format_bytes
from hpcps.errors import ConfigError, PlanError, version_error
from hpcps.policy.routing import MAX_OWNERS, PlaceShards, shard_size, usable_rates
from hpcps.protocol.control import RouteChange, ServerFacts

__all__ = ["check_memory", "check_servers", "place_shards", "rerouted", "with_rules"]

SINGLE_PROCESS_SHARD_BYTES = 256 * MiB
"""A resume sends a shard and its optimizer state in one message, which holds less than 4 GiB."""


def place_shards(
    tensors: tuple[TensorSpec, ...],
    *,
    config: RunConfig,
    roles: Roles,
    facts: Mapping[int, ServerFacts],
    num_moments: int,
    link_bytes_per_s: float = 0.0,
) -> Route:
    """Split the tensors into shards and assign each to a server.

    A single-process job has no transfers to pipeline, so it uses few, large shards.

    Args:
        tensors: the model's trainable tensors in registration order.
        config: the run's settings.
        roles: the server and worker ranks.
        facts: each server's capacity, by index; empty in a single-process job.
        num_moments: optimizer state values per parameter element.
        link_bytes_per_s: the bandwidth of the slowest link between hosts; 0 on a single host.
    """
    by_size = shard_size(
        sum(spec.numel * WIRE_DTYPES[spec.dtype] for spec in tensors),
        num_workers=min(len(roles.workers), MAX_OWNERS),
        num_servers=len(roles.servers),
        link_bytes_per_s=link_bytes_per_s,
    )
    shard_bytes = SINGLE_PROCESS_SHARD_BYTES if roles.is_single_process else config.comm.shard_bytes or by_size
    known = [facts[server] for server in sorted(facts)]
    return PlaceShards(
        len(roles.servers),
        shard_bytes=shard_bytes,
        rates=usable_rates([each.bytes_per_s for each in known], link_bytes_per_s),
        servers=() if roles.is_single_process else config.routing.servers,
        memory=[each.memory_bytes for each in known],
        # The values and an incoming gradient; older values that are still being read, if steps do not wait for their
        # responses; and the accumulator of an open window, if groups run at different speeds.
        held_copies=2 + num_moments + (config.sync_mode != "sync" or config.overlap > 0) + (config.sync_mode != "sync"),
    ).decide(tensors)


def check_memory(tensors: Sequence[TensorSpec], *, rank: int, free_bytes: int, stages_values: bool = False) -> None:
    """Check that a worker has memory for all gradients, plus the largest one as autograd's temporary.

    Args:
        tensors: the model's trainable tensors.
        rank: this worker's rank.
        free_bytes: the host memory available to it, 0 if unknown.
        stages_values: the model is on a device and its values pass through the host, which then holds these instead
            of autograd's temporary.

    Raises:
        PlanError: the gradients do not fit.
    """
    sizes = [spec.numel * WIRE_DTYPES[spec.dtype] for spec in tensors]
    needed = sum(sizes) + (sum(sizes) if stages_values else max(sizes, default=0))
    if 0 < free_bytes < needed:
        what = "gradients and parameters" if stages_values else "gradients"
        raise PlanError(
            f"cannot train at rank {rank}: {what} need {format_bytes(needed)} in addition to the model, the host has"
            f" {format_bytes(free_bytes)} for this worker; use fewer workers per host, or hosts with more memory",
            rank=rank,
        )


def with_rules(
    tensors: tuple[TensorSpec, ...],
    others: Collection[str],
    *,
    config: RunConfig,
    roles: Roles,
    link_bytes_per_s: float,
) -> tuple[TensorSpec, ...]:
    """Assign each tensor the codec that the rules select. A single-process job has no link and compresses nothing.

    Without rules, hybrid and async mode take ``auto`` if it would compress the slowest link, whose rate is given.
    """
    codecs = CodecRules(config.compression).decide(tensors, others)
    if roles.is_single_process:
        return tensors
    if not config.compression.rules and default_codec(config.sync_mode) == AUTO:
        numel = sum(spec.numel for spec in tensors if spec.dtype == "float32")
        if choose_codec(config.compression, numel, "float32", link_bytes_per_s) != NONE:
            codecs = (AUTO,) * len(tensors)
    return tuple(dataclasses.replace(spec, codec=codec) for spec, codec in zip(tensors, codecs, strict=True))


def check_servers(servers: Sequence[int], *, route: Route, routing: RoutingConfig) -> None:
    """Check that shards may migrate to these server indices.

    Raises:
        ConfigError: the indices are invalid, or migration is disabled.
    """
    number = route.num_servers
    if not servers or len(set(servers)) < len(servers) or not all(0 <= server < number for server in servers):
        raise ConfigError(
            f"cannot use servers {list(servers)}: need at least one, each once, from 0 to {number - 1}; correct"
            " the list"
        )
    if not routing.migrate and {shard.server for shard in route.shards if not shard.pinned} - set(servers):
        raise ConfigError(
            f"cannot use servers {list(servers)}: routing.migrate is off, so no shard can move; turn it on"
        )


def rerouted(route: Route, change: RouteChange) -> Route:
    """Apply the coordinator's change to a route.

    Raises:
        ProtocolError: a shard or server does not exist.
    """
    if not (0 <= change.key < len(route.shards) and 0 <= change.server < route.num_servers):
        raise version_error(
            f"cannot apply a route change: {change}, need shards below {len(route.shards)} and servers below"
            f" {route.num_servers}",
            op="move",
        )
    return route.with_shard_on(change.key, server=change.server, epoch=change.epoch)
