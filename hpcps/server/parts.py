"""The objects of a server's dense path, which are created once the workers have registered their shard layout."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from hpcps.comm.channel import Channel
from hpcps.core.config import RunConfig
from hpcps.core.layout import Roles, Route, Shard, TensorSpec
from hpcps.core.pacing import Device
from hpcps.policy.staleness import StalenessPolicy
from hpcps.policy.window import WindowPolicy
from hpcps.protocol.control import Register
from hpcps.protocol.layout_wire import frame_shape, route_from_json, tensors_from_json
from hpcps.protocol.messages import FrameShape
from hpcps.protocol.update_rule import Rule, RuleSpec, make_or_store
from hpcps.server.delta_responses import ResponseStreams
from hpcps.server.load import LoadMeter
from hpcps.server.migration import Migration
from hpcps.server.optimizer_state import OptimizerStateService
from hpcps.server.shard_store import ShardStore
from hpcps.server.state_machine import ServerProtocol
from hpcps.server.stats import ServerStats

__all__ = ["MakeRule", "ServerParts", "make_parts"]

MakeRule: TypeAlias = Callable[[Shard, RuleSpec, Sequence[TensorSpec]], Rule]
"""Creates the optimizer of a shard."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerParts:
    """A server's shard layout and shards.

    Args:
        registration: the first worker's registration, which carries the shard layout.
        route: the initial route.
        tensors: the model.
        shapes: the frame layout of each shard of the route, by key.
        protocol: the state machine of this server's shards.
        store: their arrays.
        migration: moves them between servers.
        optimizer_state: serves and loads their optimizer state.
    """

    registration: Register
    route: Route
    tensors: Sequence[TensorSpec]
    shapes: tuple[FrameShape, ...]
    protocol: ServerProtocol
    store: ShardStore
    migration: Migration
    optimizer_state: OptimizerStateService


def make_parts(
    channel: Channel,
    registration: Register,
    *,
    config: RunConfig,
    roles: Roles,
    new_rule: MakeRule,
    stats: ServerStats,
    meter: LoadMeter,
    emulated: Device | None,
    memory: Callable[[], int],
    clock: Callable[[], float],
) -> ServerParts:
    """Create the shards that the shard layout places on this server; `ServerLoop` documents the arguments."""
    index = roles.servers.index(channel.rank)
    route = route_from_json(registration.route)
    tensors = tensors_from_json(registration.tensors)
    specs = [RuleSpec.from_json(rule) for rule in registration.rules]

    def make_rule(shard: Shard) -> Rule:
        make = partial(new_rule, shard, specs[shard.part], tensors)
        if registration.on_workers:
            return make_or_store(make, shard, specs[shard.part])
        rule = make()
        rule.prepare()
        return rule

    has_links = channel.transport.link.effective_rate(channel.slowest_link_bytes_per_s) > 0
    compresses = {"auto": has_links, "on": True, "off": False}[config.compression.responses]
    store = ShardStore(
        channel,
        num_options=[len(spec.option_names) for spec in specs],
        stats=stats,
        meter=meter,
        device=emulated,
        responses=ResponseStreams(memory) if compresses else None,
        option_names=[spec.option_names for spec in specs] if config.staleness.lookahead else (),
        merge=config.merge,
    )
    own = route.shards_of(index)
    for shard in own:
        store.add(shard, make_rule(shard))
    smallest = {shard.part: shard for shard in sorted(route.shards, key=lambda shard: -shard.numel)}
    protocol = ServerProtocol(
        own,
        window=WindowPolicy(config.window, max_delay_frac=config.merge.max_delay_frac),
        staleness=StalenessPolicy(config.staleness),
        num_workers=len(roles.workers),
        adaptive={part for part, shard in smallest.items() if make_rule(shard).adaptive},
    )
    migration = Migration(
        channel,
        route=route,
        server=index,
        protocol=protocol,
        store=store,
        make_rule=make_rule,
        stats=stats,
        clock=clock,
    )
    optimizer_state = OptimizerStateService(
        channel, store, servers=roles.servers, target=migration.target, renew=protocol.renew
    )
    return ServerParts(
        registration=registration,
        route=route,
        tensors=tensors,
        shapes=tuple(frame_shape(shard, specs[shard.part]) for shard in route.shards),
        protocol=protocol,
        store=store,
        migration=migration,
        optimizer_state=optimizer_state,
    )
