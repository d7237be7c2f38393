"""The JSON form of the shard layout, used on the wire and in checkpoints."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TypeVar

import msgspec

from hpcps.core.layout import Route, TensorSpec
from hpcps.errors import version_error

__all__ = ["route_from_json", "stored_tensors", "tensors_from_json", "to_json"]

_T = TypeVar("_T")


def to_json(value: Route | tuple[TensorSpec, ...]) -> str:
    """Serialize a route or the tensor specs."""
    return json.dumps(msgspec.to_builtins(value))


def stored_tensors(tensors: Sequence[TensorSpec]) -> str:
    """Serialize tensor specs for a checkpoint. Its format has no row lengths: a resumed job's model gives them."""
    stored = msgspec.to_builtins(list(tensors))
    return json.dumps([{name: value for name, value in each.items() if name != "row_elems"} for each in stored])


def route_from_json(text: str) -> Route:
    """Parse a route; raise ProtocolError if the text is not one."""
    return _parse(text, Route, "a route")


def tensors_from_json(text: str) -> tuple[TensorSpec, ...]:
    """Parse the tensor specs; raise ProtocolError if the text is not a list of them."""
    return _parse(text, tuple[TensorSpec, ...], "the tensors")


def _parse(text: str, kind: type[_T], what: str) -> _T:
    try:
        fields = json.loads(text)
        value = msgspec.convert(fields, kind)
        if unknown := _keys(fields) - _keys(msgspec.to_builtins(value)):  # msgspec ignores them in dataclasses
            raise ValueError(f"unknown fields {sorted(unknown)}")
        return value
    except (ValueError, msgspec.ValidationError) as error:
        raise version_error(f"cannot read {what}: {error}") from error


def _keys(node: object) -> set[str]:
    if isinstance(node, dict):
        return {*node, *_keys(list(node.values()))}
    return {key for item in node for key in _keys(item)} if isinstance(node, list | tuple) else set()
