"""Finds the tensors in what a script passes to its model, or gets from it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

import torch

__all__ = ["leading_length", "tensors_in"]


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    """Yield the tensors in nested lists, tuples, mappings, dataclasses and graphs of PyTorch Geometric, in order."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(each)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        for field in dataclasses.fields(value):
            yield from tensors_in(getattr(value, field.name, None))
    elif hasattr(type(value), "node_stores"):
        yield from tensors_in(getattr(value, "stores", None))


def leading_length(inputs: object) -> int | None:
    """Return the length of the first tensor among a model's inputs that has one."""
    return next((tensor.size(0) for tensor in tensors_in(inputs) if tensor.dim()), None)
