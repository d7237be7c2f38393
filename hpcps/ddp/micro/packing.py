"""Turns a batch into bytes and back, without pickle: a MessagePack tree, then the raw memory of its tensors.

A receiver builds only containers of classes that its own batches have.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
import numpy as np
import torch

__all__ = ["Packed", "Packer", "Unsendable", "assemble", "contents", "snapshot", "transfer"]

_Batch = TypeVar("_Batch")
_ALIGN_BYTES = 16
"""Every part starts at a multiple of the largest element."""
_MAX_DEPTH = 32
_TOKENIZER_STATE = ("_encodings", "_n_sequences")
"""Attributes of transformers' ``BatchEncoding`` that do not travel. The methods that need them raise without them."""


class Unsendable(Exception):
    """A batch holds something that is not plain data. The message names it."""


class Packed:
    """A batch that is ready to be written. It refers to the batch's tensors, and copies nothing yet.

    Attributes:
        num_bytes: its size on the wire.
    """

    def __init__(self, tree: bytes, tensors: list[torch.Tensor]) -> None:
        length = torch.tensor([len(tree)])
        self._parts = [length, torch.frombuffer(bytearray(tree), dtype=torch.uint8), *tensors]
        self.num_bytes = sum(_aligned(part.nbytes) for part in self._parts)

    def write(self, out: torch.Tensor) -> None:
        """Fill ``num_bytes`` bytes."""
        reader = _Reader(out)
        for part in self._parts:
            reader.take(part.dtype, part.shape).copy_(part)


class _Reader:
    """Hands out consecutive parts of a buffer."""

    def __init__(self, data: torch.Tensor) -> None:
        self._data = data
        self._start = 0

    def take(self, dtype: torch.dtype, shape: Any) -> torch.Tensor:
        num_bytes = math.prod(shape) * dtype.itemsize
        part = self._data[self._start : self._start + num_bytes]
        self._start += _aligned(num_bytes)
        return part.view(dtype).view(shape) if num_bytes else torch.empty(shape, dtype=dtype)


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
            return Packed(msgspec.msgpack.encode(tree), tensors)
        except (OverflowError, UnicodeError) as error:
            raise Unsendable(f"a value that cannot be encoded ({error})") from error

    def unpack(self, data: torch.Tensor, device: torch.device) -> Any:
        """Rebuild a batch from bytes on the host. Tensors that were on the sender's GPU go to ``device``."""
        reader = _Reader(data)
        length = int(reader.take(torch.int64, [1]))
        tree = msgspec.msgpack.decode(reader.take(torch.uint8, [length]).numpy().data)
        return self._build(tree, reader, device)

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
            return [place, str(tensors[-1].dtype).removeprefix("torch."), list(tensors[-1].shape)]
        if depth > _MAX_DEPTH:
            raise Unsendable("a container that holds itself")
        form, items = contents(value)
        name = f"{kind.__module__}.{kind.__qualname__}"
        if name not in self._classes or (form != "fields" and getattr(value, "__dict__", None)):
            _check_rebuilds(value, form)
            self._classes[name] = kind
        return [form, name, [self._describe(each, tensors, depth=depth + 1) for each in items]]

    def _build(self, tree: Any, reader: _Reader, device: torch.device) -> Any:
        if not isinstance(tree, list):
            return tree
        form, name, rest = tree
        if form in ("host", "device", "array", "scalar"):
            tensor = reader.take(getattr(torch, name), rest).to(device if form == "device" else "cpu", copy=True)
            return tensor if form in ("host", "device") else tensor.numpy()[... if form == "array" else ()]
        return assemble(self._classes[name], form, [self._build(each, reader, device) for each in rest])


def transfer(
    outgoing: Sequence[Sequence[Packed]], in_bytes: Sequence[int], *, group: Any, device: torch.device
) -> torch.Tensor:
    """Return the bytes that the workers send to this one, on the host. Collective: one all-to-all.

    Args:
        outgoing: the batches for each worker.
        in_bytes: what each worker sends to this one.
        group: the process group of all workers.
        device: holds the buffers if the group cannot send host memory.
    """
    if torch.device("cpu") in group._device_types:
        device = torch.device("cpu")
    out_bytes = [sum(each.num_bytes for each in batches) for batches in outgoing]
    sent = torch.zeros(sum(out_bytes), dtype=torch.uint8, device=device)
    start = 0
    for packed in (each for batches in outgoing for each in batches):
        packed.write(sent[start : start + packed.num_bytes])
        start += packed.num_bytes
    received = torch.empty(sum(in_bytes), dtype=torch.uint8, device=device)
    group.alltoall_base(received, sent, list(in_bytes), out_bytes).wait()
    return received.cpu()


def _aligned(num_bytes: int) -> int:
    return -(-num_bytes // _ALIGN_BYTES) * _ALIGN_BYTES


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
        is_same = _are_same(contents(rebuilt)[1], items)
    except Exception as error:  # the class is the script's
        raise Unsendable(f"a {name}, which cannot be built from its items") from error
    if not is_same:
        raise Unsendable(f"a {name}, which changes the items that it is built from")
    for key, ours in getattr(value, "__dict__", {}).items():
        if key not in _TOKENIZER_STATE and not _is_same(getattr(rebuilt, key, rebuilt), ours):
            raise Unsendable(f"a {name} with the attribute {key} beside its items")


def _are_same(one: list[Any], other: list[Any]) -> bool:
    return len(one) == len(other) and all(map(_is_same, one, other))


def _is_same(one: Any, other: Any) -> bool:
    if one is other or type(one) is not type(other):
        return one is other
    if type(one) in (dict, list, tuple):
        return _are_same(contents(one)[1], contents(other)[1])
    return type(one) in (int, float, str, bytes) and bool(one == other)
