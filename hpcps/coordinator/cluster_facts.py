"""Collects the coordinator's data on links, servers and model size for the cost model."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence

from hpcps.compression.rules import AUTO, codec_of_responses
from hpcps.core.codecs import Codec, CodecSpec
from hpcps.core.config import RunConfig
from hpcps.core.events import Event, OptimizerEvent, TopologyEvent
from hpcps.core.layout import Route, Shard
from hpcps.policy.chunk_placement import HostRates
from hpcps.policy.cost_model import ClusterFacts

__all__ = ["with_event", "with_route"]


def with_event(facts: ClusterFacts, event: Event) -> ClusterFacts:
    """Update the facts with a measurement or decision of the first worker."""
    if isinstance(event, OptimizerEvent) and event.on == "workers":
        return dataclasses.replace(facts, is_on_workers=True)
    if not isinstance(event, TopologyEvent):
        return facts
    uplinks = event.uplink_bytes_per_s or (math.inf,)
    rates = tuple(
        HostRates(link_bytes_per_s=link, rack=rack, uplink_bytes_per_s=uplinks[rack])
        for link, rack in zip(event.link_bytes_per_s, event.racks, strict=True)
    )
    return dataclasses.replace(facts, hosts=event.hosts, num_nodes=event.num_nodes, rates=rates)


def with_route(
    facts: ClusterFacts, route: Route, config: RunConfig, *, servers: Sequence[int], rates: Sequence[float]
) -> ClusterFacts:
    """Update the facts once the shards are placed.

    Args:
        facts: the facts so far.
        route: the placement of the shards.
        config: the run's settings.
        servers: world ranks of all servers.
        rates: each server's update throughput in bytes per second; empty: unknown.
    """
    used = sorted({shard.server for shard in route.shards})
    pushes = [_expected_codec(shard) for shard in route.shards]
    responses = [
        CodecSpec(codec=Codec.NONE if config.compression.responses == "off" else codec_of_responses(each.codec))
        for each in pushes
    ]

    def wire_bytes(specs: Sequence[CodecSpec]) -> int:
        pairs = zip(route.shards, specs, strict=True)
        return sum(min(shard.num_bytes, spec.wire_bytes(shard.numel, shard.itemsize)) for shard, spec in pairs)

    return dataclasses.replace(
        facts,
        servers=tuple(servers[index] for index in used),
        server_bytes_per_s=sum(rates[index] for index in used if rates) or math.inf,
        raw_bytes=sum(shard.num_bytes for shard in route.shards),
        push_bytes=wire_bytes(pushes),
        response_bytes=wire_bytes(responses),
    )


def _expected_codec(shard: Shard) -> CodecSpec:
    """A shard's expected codec. ``auto`` compresses whenever the links are slow enough to matter to the cost model."""
    if shard.codec != AUTO:
        return CodecSpec.parse(shard.codec)
    return CodecSpec(codec=Codec.INT8 if shard.dtype == "float32" else Codec.NONE)
