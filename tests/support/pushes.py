"""Pushes and a state machine for the tests of the server. Every shard has four float32 elements."""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Any

from hpcps.core.config import StalenessConfig, WindowConfig
from hpcps.core.layout import Shard
from hpcps.policy.staleness import StalenessPolicy
from hpcps.policy.window import WindowPolicy
from hpcps.protocol.messages import PushHeader
from hpcps.server.state_machine import ServerProtocol


def push_header(group: int = 0, clock: int = 1, *, num_groups: int = 2, **fields: Any) -> PushHeader:
    """A push of shard 0 on version 0, from rank ``group + 1``. The groups have equal fractions of the batch."""
    usual = {"key": 0, "sender": group + 1, "generation": 0, "base_version": 0, "numel": 4, "payload_bytes": 16}
    usual |= {"weight": 2.0, "share_frac": 1 / num_groups}
    return PushHeader(group=group, clock=clock, num_groups=num_groups, **usual | fields)


def server_protocol(
    window: WindowConfig,
    staleness: StalenessConfig,
    keys: Iterable[int] = (0,),
    *,
    is_loaded: bool = True,
    adaptive: Container[int] = (),
    max_delay_frac: float = 1.0,
) -> ServerProtocol:
    """The state machine of a server with these shards, in a job of eight workers."""
    shards = [Shard(key=key, server=0, dtype="float32", begin=4 * key, numel=4, pieces=()) for key in keys]
    protocol = ServerProtocol(
        shards,
        window=WindowPolicy(window, max_delay_frac=max_delay_frac),
        staleness=StalenessPolicy(staleness),
        num_workers=8,
        adaptive=adaptive,
    )
    for shard in shards if is_loaded else ():
        assert protocol.renew(shard.key, is_held=True) == 0
    return protocol
