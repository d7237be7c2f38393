"""Calls and validates the user's ``sharding`` function. The routing policy places the remaining tensors."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TypeAlias

from hpcps.core.layout import TensorSpec
from hpcps.errors import ConfigError

__all__ = ["Sharding", "choose_servers", "spread"]

Sharding: TypeAlias = Callable[[str, int, float], int | None]
"""Maps a parameter's name, element count and updates per step to a server index, or to None for any server."""

_FREQUENCY = 1.0
"""Every dense parameter is pushed once per step, even if a batch has no gradient for it."""


def choose_servers(
    specs: tuple[TensorSpec, ...], sharding: Sharding | None, *, num_servers: int
) -> tuple[TensorSpec, ...]:
    """Pin each tensor to the server that the user's function returns.

    Raises:
        ConfigError: the function returned something other than None or a server index.
    """
    if sharding is None:
        return specs
    chosen = []
    for spec in specs:
        server = sharding(spec.name, spec.numel, _FREQUENCY)
        if server is not None and not (type(server) is int and 0 <= server < num_servers):
            raise ConfigError(
                f"cannot assign parameter {spec.name!r} to a server: sharding returned {server!r}, need None or an"
                f" integer from 0 to {num_servers - 1}; correct the sharding function"
            )
        chosen.append(spec if server is None else dataclasses.replace(spec, server=server))
    return tuple(chosen)


def spread(specs: tuple[TensorSpec, ...], *, servers: Sequence[int]) -> tuple[TensorSpec, ...]:
    """Pin the unassigned tensors, which stay unsplit, largest first to the least loaded of ``servers``."""
    loads = dict.fromkeys(servers, 0)
    chosen = {}
    for index in sorted(range(len(specs)), key=lambda index: -specs[index].numel):
        server = specs[index].server if specs[index].server >= 0 else min(loads, key=lambda each: loads[each])
        loads[server] = loads.get(server, 0) + specs[index].numel
        chosen[index] = server
    return tuple(dataclasses.replace(spec, server=chosen[index]) for index, spec in enumerate(specs))
