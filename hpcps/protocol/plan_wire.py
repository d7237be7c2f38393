"""The plan as it crosses the wire, and the frames that follow from it: the same on servers and workers."""

from __future__ import annotations

import dataclasses
import json

from hpcps.core.plan import Piece, Route, Shard, TensorSpec
from hpcps.core.update_rule import RuleSpec
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import FrameShape

__all__ = ["frame_shape", "route_from_json", "tensors_from_json", "to_json"]


def frame_shape(shard: Shard, rule: RuleSpec) -> FrameShape:
    """Sizes of the frames of a shard."""
    return FrameShape(
        num_options=len(rule.option_names) * len(rule.options),
        num_pieces=len(shard.pieces),
        payload_bytes=shard.num_bytes,
    )


def to_json(value: Route | tuple[TensorSpec, ...]) -> str:
    """A route or the tensors as text."""
    if isinstance(value, Route):
        return json.dumps(dataclasses.asdict(value))
    return json.dumps([dataclasses.asdict(spec) for spec in value])


def route_from_json(text: str) -> Route:
    """Read a route.

    Raises:
        ProtocolError: the text is no route.
    """
    try:
        fields = json.loads(text)
        shards = tuple(
            Shard(**{**shard, "pieces": tuple(Piece(**piece) for piece in shard["pieces"])})
            for shard in fields["shards"]
        )
        return Route(epoch=fields["epoch"], num_servers=fields["num_servers"], shards=shards)
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"cannot read a route: {error}; run the same hpcps on every rank") from error


def tensors_from_json(text: str) -> tuple[TensorSpec, ...]:
    """Read the tensors.

    Raises:
        ProtocolError: the text is no list of tensors.
    """
    try:
        return tuple(TensorSpec(**{**fields, "shape": tuple(fields["shape"])}) for fields in json.loads(text))
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolError(f"cannot read the tensors: {error}; run the same hpcps on every rank") from error
