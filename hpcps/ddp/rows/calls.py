"""Takes the arguments and the result of a module's call apart into *leaves*, and puts them together again.

A leaf is a tensor or a number. Everything else, such as containers, names and flags, is the *form*. Only leaves travel:
a worker puts those of another into the form of its own call, so no class is ever named on the wire.
"""

from __future__ import annotations

import copy
import enum
import zlib
from collections.abc import Callable, Iterable, MutableMapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.engine.nested import leading_length

__all__ = ["Arguments", "Call", "Leaves", "Refusal", "as_bytes", "has_rows", "leaves_of", "rows_of", "with_leaves"]

Leaves: TypeAlias = list[Any]
Arguments: TypeAlias = tuple[tuple[Any, ...], dict[str, Any]]

_MAX_DEPTH = 8
_CONSTANTS = (type(None), bool, str, enum.Enum, type)
_OF_DEVICE = (torch.device, torch.dtype)
"""Constants that may differ between workers whose calls match."""


class Refusal(Exception):
    """A call cannot be split by rows. The message continues a sentence about the module.

    Attributes:
        is_certain: moving its rows gives a wrong result. Otherwise a test could not decide.
    """

    def __init__(self, reason: str, is_certain: bool = False) -> None:
        super().__init__(reason)
        self.is_certain = is_certain


def leaves_of(value: object, form: list[object] | None = None) -> Leaves:
    """Return the leaves of nested containers and plain objects, and append a description of the rest to ``form``.

    Raises:
        Refusal: they hold something else.
    """
    leaves: Leaves = []

    def collect(leaf: Any) -> Any:
        leaves.append(leaf)
        return leaf

    _rebuild(value, collect, [] if form is None else form, 0)
    return leaves


def with_leaves(value: Any, leaves: Iterable[Any]) -> Any:
    """Return a copy of nested containers with other leaves."""
    remaining = iter(leaves)
    return _rebuild(value, lambda _: next(remaining), [], 0)


def has_rows(leaves: Leaves, num_rows: int) -> bool:
    """Return whether there are tensors among some leaves, and each has so many rows."""
    shapes = [leaf.shape[:1] for leaf in leaves if torch.is_tensor(leaf)]
    return bool(shapes) and all(shape == (num_rows,) for shape in shapes)


def rows_of(leaves: Leaves, start: int, count: int) -> Leaves:
    """Return some rows of each tensor. Unlike indexing, ``narrow`` keeps what a subclass knows of the whole batch."""
    return [leaf.narrow(0, start, count) if torch.is_tensor(leaf) else leaf for leaf in leaves]


def as_bytes(tensor: torch.Tensor) -> np.ndarray[Any, Any]:
    """Return the elements of a tensor in order, on the host."""
    dense = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    dense.view(tensor.shape).copy_(tensor.detach().as_subclass(torch.Tensor))
    return dense.view(torch.uint8).numpy()


class Call:
    """The arguments of one call. The first tensor gives the number of rows, and those of another length are shared.

    Attributes:
        leaves: its tensors and numbers.
        num_rows: 0 if it has no tensor with a dimension.
        is_split: for each leaf, whether it has one row per sample.
        kind: a digest that is the same for calls which differ only in their sizes and values.

    Raises:
        Refusal: the arguments hold more than leaves and constants.
    """

    def __init__(self, module: torch.nn.Module, arguments: Arguments) -> None:
        form: list[object] = [each.training for each in module.modules()]  # a script may unfreeze its BatchNorm
        self.leaves = leaves_of(arguments, form)
        self.num_rows = leading_length(arguments) or leading_length(self.leaves) or 0
        self.is_split = [has_rows([leaf], self.num_rows) for leaf in self.leaves]
        self.kind = zlib.crc32(repr((form, self.is_split)).encode())
        self._arguments = arguments

    @property
    def num_elems(self) -> int:
        """The elements of all rows, as a measure of the work."""
        return sum(leaf.numel() for leaf, is_split in zip(self.leaves, self.is_split, strict=True) if is_split)

    @property
    def shape(self) -> int:
        """A digest that is the same for calls whose rows can be joined in one call; 0 if there can be none."""
        digest = 0
        for leaf, is_split in zip(self.leaves, self.is_split, strict=True):
            if is_split or not torch.is_tensor(leaf):
                data = repr(leaf.shape[1:] if is_split else leaf).encode()
            elif leaf.requires_grad:
                return 0
            else:
                data = repr(leaf.shape).encode() + as_bytes(leaf).tobytes()
            digest = zlib.crc32(data, digest)
        return 1 + digest

    def part(self, leaves: Leaves, start: int, count: int) -> Leaves:
        """Return the leaves of a call with some of the rows."""
        pairs = zip(leaves, self.is_split, strict=True)
        return [leaf.narrow(0, start, count) if is_split else leaf for leaf, is_split in pairs]

    def join(self, parts: Sequence[Leaves]) -> Leaves:
        """Return the leaves of one call with the rows of several."""
        if len(parts) == 1:
            return parts[0]
        columns = zip(zip(*parts, strict=True), self.is_split, strict=True)
        return [torch.cat(column) if is_split else column[0] for column, is_split in columns]

    def arguments(self, leaves: Leaves) -> Arguments:
        """Return the arguments of this call with other leaves."""
        arguments: Arguments = with_leaves(self._arguments, leaves)
        return arguments


def _rebuild(value: Any, replace: Callable[[Any], Any], form: list[object], depth: int) -> Any:
    kind = type(value)
    if isinstance(value, _CONSTANTS + _OF_DEVICE):
        form.append(None if isinstance(value, _OF_DEVICE) else value)
        return value
    if kind in (int, float):
        form.append("number")
        return replace(value)
    if isinstance(value, torch.Tensor):
        is_wrapper = kind.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
        if is_wrapper or value.layout is not torch.strided or value.is_nested or value.is_quantized:
            raise Refusal("gets or returns a tensor that is not dense")
        # Workers may compute in different precisions.
        form.append((value.dim(), value.is_floating_point() or value.dtype, value.requires_grad))
        return replace(value)
    is_container = isinstance(value, list | tuple | MutableMapping)
    if depth > _MAX_DEPTH or callable(value) or not (is_container or hasattr(value, "__dict__")):
        raise Refusal(f"gets or returns a {kind.__name__}, which cannot be sent")
    form.append(kind.__name__)
    if isinstance(value, list | tuple):
        items = [_rebuild(each, replace, form, depth + 1) for each in value]
        form.append(len(items))
        return kind(*items) if hasattr(value, "_fields") else kind(items)
    rebuilt = copy.copy(value)
    fields = rebuilt if is_container else vars(rebuilt)
    for name in sorted(fields, key=str):  # keys that come from a set have another order in each process
        form.append(name)
        fields[name] = _rebuild(fields[name], replace, form, depth + 1)
    return rebuilt
