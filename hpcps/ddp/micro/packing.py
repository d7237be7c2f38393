"""Turns a batch into tensors and back, without pickle: the first holds a MessagePack tree, and the rest are its own.

A receiver builds only containers of classes that its own batches have.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import zlib
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias, TypeVar

import msgspec
import numpy as np
import torch

__all__ = ["Packed", "Packer", "Unsendable", "assemble", "contents", "snapshot"]

_Batch = TypeVar("_Batch")
Packed: TypeAlias = list[torch.Tensor]
_MAX_DEPTH = 32
_TOKENIZER_STATE = ("_encodings", "_n_sequences")
"""Attributes of transformers' ``BatchEncoding`` that do not travel. The methods that need them raise without them."""


class Unsendable(Exception):
    """A batch holds something that is not plain data. The message names it."""


class Packer:
    """Packs one worker's batches, and unpacks those of the others."""

    def __init__(self) -> None:
        self._classes: dict[str, Any] = {}

    @property
    def digest(self) -> int:
        """Workers with the same digest can unpack each other's batches."""
        return zlib.crc32(repr(sorted(self._classes)).encode())

    def pack(self, batch: object) -> Packed:
        """Describe a batch.

        Raises:
            Unsendable: it holds something else than tensors, arrays, numbers, text and containers of them.
        """
        tensors: list[torch.Tensor] = []
        tree = self._describe(batch, tensors, depth=0)
        try:
            return [torch.frombuffer(bytearray(msgspec.msgpack.encode(tree)), dtype=torch.uint8), *tensors]
        except (OverflowError, UnicodeError) as error:
            raise Unsendable(f"a value that cannot be encoded ({error})") from error

    def unpack(self, packed: Packed, device: torch.device) -> Any:
        """Rebuild a batch from tensors on the host. Tensors that were on the sender's GPU go to ``device``."""
        return self._build(msgspec.msgpack.decode(packed[0].numpy().data), iter(packed[1:]), device)

    def _describe(self, value: Any, tensors: list[torch.Tensor], *, depth: int) -> Any:
        """Return a plain value as it is, and anything else as a list that starts with its kind."""
        kind = type(value)
        if value is None or kind in (bool, int, float, str, bytes):
            return value
        if isinstance(value, torch.Tensor | np.ndarray | np.generic):
            tensors.append(_plain_tensor(value))
            place = "scalar" if isinstance(value, np.generic) else "array"
            if isinstance(value, torch.Tensor):
                place = "host" if value.is_cpu else "device"
            return [place, None, None]
        if depth > _MAX_DEPTH:
            raise Unsendable("a container that holds itself")
        form, items = contents(value)
        name = f"{kind.__module__}.{kind.__qualname__}"
        if name not in self._classes or (form != "fields" and getattr(value, "__dict__", None)):
            _check_rebuilds(value, form)
            self._classes[name] = kind
        return [form, name, [self._describe(each, tensors, depth=depth + 1) for each in items]]

    def _build(self, tree: Any, tensors: Iterator[torch.Tensor], device: torch.device) -> Any:
        if not isinstance(tree, list):
            return tree
        form, name, rest = tree
        if form in ("host", "device", "array", "scalar"):
            tensor = next(tensors).to(device if form == "device" else "cpu")
            return tensor if form in ("host", "device") else tensor.numpy()[... if form == "array" else ()]
        return assemble(self._classes[name], form, [self._build(each, tensors, device) for each in rest])


def _plain_tensor(value: Any) -> torch.Tensor:
    if type(value) is np.ndarray or isinstance(value, np.generic):
        try:
            return torch.from_numpy(np.require(np.asarray(value), requirements=["C", "W"]))
        except (TypeError, ValueError) as error:
            raise Unsendable(f"an array of {value.dtype}") from error
    if type(value) is not torch.Tensor:
        raise Unsendable(f"a {type(value).__name__}")
    if value.requires_grad:
        raise Unsendable("a tensor that requires a gradient")
    if value.layout is not torch.strided or value.is_nested or value.is_quantized or value.is_meta:
        raise Unsendable("a tensor that is not dense")
    return value


def contents(value: Any) -> tuple[str, list[Any]]:
    """Return the form of a container and its items; keys and values alternate."""
    if isinstance(value, Mapping):
        return "mapping", [each for pair in value.items() for each in pair]
    if type(value) in (list, tuple):
        return "sequence", list(value)
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return "named", list(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = getattr(value, "__dict__", None) or [field.name for field in dataclasses.fields(value)]
        return "fields", [each for name in names for each in (name, getattr(value, name))]
    raise Unsendable(f"a {type(value).__name__}")


def _pairs(items: list[Any]) -> Iterator[tuple[Any, Any]]:
    return zip(items[::2], items[1::2], strict=True)


def assemble(kind: Any, form: str, items: list[Any]) -> Any:
    """Build a container from what `contents` has returned."""
    if form == "fields":
        value = object.__new__(kind)
        for name, each in _pairs(items):
            object.__setattr__(value, name, each)
        return value
    return kind(*items) if form == "named" else kind(dict(_pairs(items)) if form == "mapping" else items)


def snapshot(batch: _Batch) -> _Batch:
    """Copy a batch that is held while later ones are drawn, because a loader may fill the same buffers again."""
    copies: dict[int, Any] = {}
    containers: dict[int, Any] = {}
    unseen: list[Any] = [batch]
    while unseen:
        value = unseen.pop()
        if isinstance(value, torch.Tensor):
            copies[id(value)] = value.clone()  # deepcopy would copy the whole storage of a view
        elif not (isinstance(value, np.ndarray) or hasattr(type(value), "node_stores") or id(value) in containers):
            try:
                unseen += contents(value)[1]
                containers[id(value)] = value
            except Unsendable:
                copies[id(value)] = value  # it may be the dataset or a file
    with contextlib.suppress(Exception):  # the classes are the script's
        return copy.deepcopy(batch, copies)
    return batch


def _check_rebuilds(value: Any, form: str) -> None:
    name = type(value).__name__
    items = contents(value)[1]
    try:
        rebuilt = assemble(type(value), form, items)
        is_same = _is_same(contents(rebuilt)[1], items)
    except Exception as error:  # the class is the script's
        raise Unsendable(f"a {name}, which cannot be built from its items") from error
    if not is_same:
        raise Unsendable(f"a {name}, which changes the items that it is built from")
    for key, ours in getattr(value, "__dict__", {}).items():
        if key not in _TOKENIZER_STATE and not _is_same(getattr(rebuilt, key, rebuilt), ours):
            raise Unsendable(f"a {name} with the attribute {key} beside its items")


def _is_same(one: Any, other: Any) -> bool:
    if one is other or type(one) is not type(other):
        return one is other
    if type(one) in (dict, list, tuple):
        return len(one) == len(other) and all(map(_is_same, contents(one)[1], contents(other)[1]))
    return type(one) in (int, float, str, bytes) and bool(one == other)
