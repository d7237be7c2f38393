"""The user's say in which server holds a tensor. Only asks and checks; placing is the policy's part."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TypeAlias

from hpcps.core.plan import TensorSpec
from hpcps.errors import ConfigError

__all__ = ["Sharding", "choose_servers", "spread"]

Sharding: TypeAlias = Callable[[str, int, float], int | None]
"""Gets a parameter's name, its elements and its updates a step; returns the index of a server, or None: any."""

_FREQUENCY = 1.0
"""Every parameter of a model is pushed once a step, also where a batch has no gradient for it."""


def choose_servers(
    specs: tuple[TensorSpec, ...], sharding: Sharding | None, *, num_servers: int
) -> tuple[TensorSpec, ...]:
    """Give each tensor the server that the user's function names.

    Args:
        specs: the tensors.
        sharding: the function; None: nothing is chosen.
        num_servers: servers of the job.

    Raises:
        ConfigError: it returned something else than None or the number of a server.
    """
    if sharding is None:
        return specs
    chosen = []
    for spec in specs:
        server = sharding(spec.name, spec.numel, _FREQUENCY)
        if server is not None and not (type(server) is int and 0 <= server < num_servers):
            raise ConfigError(
                f"cannot give parameter {spec.name!r} a server: sharding returned {server!r}, need None or a whole"
                f" number from 0 to {num_servers - 1}; correct the sharding function"
            )
        chosen.append(spec if server is None else dataclasses.replace(spec, server=server))
    return tuple(chosen)


def spread(specs: tuple[TensorSpec, ...], *, servers: Sequence[int]) -> tuple[TensorSpec, ...]:
    """Give each tensor that has none a server for good: the largest first, each to the one with the fewest elements.

    Args:
        specs: tensors that stay whole.
        servers: those that may hold some.
    """
    loads = dict.fromkeys(servers, 0)
    chosen = {}
    for index in sorted(range(len(specs)), key=lambda index: -specs[index].numel):
        server = specs[index].server if specs[index].server >= 0 else min(loads, key=lambda each: loads[each])
        loads[server] = loads.get(server, 0) + specs[index].numel
        chosen[index] = server
    return tuple(dataclasses.replace(spec, server=chosen[index]) for index, spec in enumerate(specs))
