"""Undoes changes to containers, tensors and arrays in place, so that references to them stay valid."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

__all__ = ["Undo", "assign_", "walk"]


class Undo:
    """Copies a value and all that it contains to the host. Each call puts the copies back."""

    def __init__(self, value: object) -> None:
        self._copies = [(each, copy) for each in walk(value) if (copy := _copy(each)) is not None]

    def __call__(self) -> None:
        for target, copy in self._copies:
            assign_(target, copy)


def walk(value: object) -> Iterator[Any]:
    """Yield a value and everything in its dicts, lists and tuples, each object once."""
    seen = set()
    stack = [value]
    while stack:
        each = stack.pop()
        if id(each) not in seen:
            seen.add(id(each))
            yield each
            stack += each.values() if isinstance(each, dict) else each if isinstance(each, list | tuple | deque) else ()


def assign_(target: Any, value: Any) -> None:
    """Give a tensor, array or container the contents of another. A tensor keeps its device but may change its shape."""
    if target is value:
        return
    if isinstance(target, torch.Tensor):
        if target.shape != value.shape:
            target.data = value.to(target.device, copy=True)
        elif target.layout != torch.strided:
            target.detach().copy_(value)
        elif 0 not in target.stride() or not torch.equal(target.cpu(), value.cpu()):  # an expanded tensor is read-only
            target.data.copy_(value)
    elif isinstance(target, np.ndarray):
        if target.flags.writeable:
            target[...] = value
    elif isinstance(target, dict):
        target.clear()
        for key, each in value.items():  # the update of a Counter adds
            target[key] = each
    else:
        target.clear()
        (target.update if isinstance(target, set) else target.extend)(value)


def _copy(value: object) -> object:
    if getattr(type(value), "is_read_only", False) is True:  # as is the state of an optimizer on the servers
        return None
    if isinstance(value, torch.Tensor):
        return None if value.is_meta else value.detach().to("cpu", copy=True)
    if isinstance(value, np.ndarray):
        return value.copy()
    if isinstance(value, dict):
        return dict(value)
    return list(value) if isinstance(value, list | set | deque) else None
