"""The base class of control messages, and the types of their numbers. A package declares its own by subclassing it.

The decoder checks every field against its type, and then calls ``__post_init__`` for what a type cannot express.

Example:
    class Flush(ControlMessage, frozen=True, kw_only=True):
        num_bytes: Natural
"""

from __future__ import annotations

import functools
import operator
import sys
from collections.abc import Sized
from typing import Annotated, TypeAlias

import msgspec

__all__ = ["ControlMessage", "Finite", "Natural", "NonNegative", "check_lengths", "control_decoder"]

Natural: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
"""Large enough for any count or size, and small enough for int64 arithmetic."""
NonNegative: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=sys.float_info.max)]
Finite: TypeAlias = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]


class ControlMessage(msgspec.Struct, frozen=True, tag=True, omit_defaults=True):
    """A small two-sided message. The name of a direct subclass is its tag on the wire, so it must be unique."""

    def __init_subclass__(cls) -> None:
        control_decoder.cache_clear()


@functools.cache
def control_decoder() -> msgspec.msgpack.Decoder[ControlMessage]:
    """The decoder of the tagged union of all imported messages."""
    return msgspec.msgpack.Decoder(functools.reduce(operator.or_, ControlMessage.__subclasses__()))


def check_lengths(first: Sized, *others: Sized) -> None:
    """Raise `ValueError` unless parallel lists are equally long."""
    for other in others:
        if len(other) != len(first):
            raise ValueError(f"parallel lists differ in length: {len(first)} and {len(other)}")
