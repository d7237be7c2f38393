"""Turns one of torch's embedding layers into a server-side table, or says why it would then behave differently.

The module and its weight stay the same objects, and the new class derives from the old one. So hooks, second names,
optimizers and ``isinstance`` checks still find them.
"""

from __future__ import annotations

import functools
from typing import Any, TypeAlias, cast

import torch
from torch import nn

from hpcps.embedding.modules import ServerEmbedding, ServerEmbeddingBag, ServerTable

__all__ = ["Layer", "convert_layer_", "find_obstacle", "replace_values_"]

Layer: TypeAlias = nn.Embedding | nn.EmbeddingBag

_DTYPES = (torch.float32, torch.float16, torch.bfloat16)


class _Converted(ServerTable):
    """A table that was a layer of torch. It has a ``std`` if it came from the meta device, and else initial rows."""

    _original: type

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return _new_table, (self._original,), self.__getstate__()


def find_obstacle(layer: Layer) -> str:
    """Return why a table cannot take the place of a layer; empty if it can."""
    base = nn.EmbeddingBag if isinstance(layer, nn.EmbeddingBag) else nn.Embedding
    if type(layer).forward is not base.forward or "forward" in vars(layer):
        return "it has its own forward"
    if [name for name, _ in layer.named_parameters()] != ["weight"] or type(layer.weight) is not nn.Parameter:
        return "its parameters are not just a plain weight"
    weight = layer.weight
    if layer.max_norm is not None or layer.scale_grad_by_freq:
        return f"tables do not support {'scale_grad_by_freq' if layer.scale_grad_by_freq else 'max_norm'}"
    if weight.dtype not in _DTYPES:
        return f"it has {weight.dtype}, and servers store float32"
    if weight.shape != (layer.num_embeddings, layer.embedding_dim) or not weight.numel():
        return f"its weight has the shape {tuple(weight.shape)}"
    if weight._backward_hooks or weight._post_accumulate_grad_hooks or hasattr(weight, "_in_backward_optimizers"):
        return "its weight has gradient hooks"
    if weight.grad is not None:
        return "its weight has a gradient, which zero_grad() would clear"
    added = set(dir(layer)) - set(dir(base(1, 1, _weight=torch.empty(1, 1))))
    if taken := sorted(name for name in added & set(dir(ServerEmbedding(1, 1, seed=0))) if not name.startswith("__")):
        return f"its attribute {taken[0]!r} has another meaning in a table"
    return ""


def convert_layer_(layer: Layer, std: float | None) -> None:
    """Convert a layer without an obstacle. ``std`` is for one on the meta device; any other keeps its values."""
    weight = layer.weight
    template = _server_class(type(layer))(
        layer.num_embeddings,
        layer.embedding_dim,
        padding_idx=layer.padding_idx,
        std=std,
        seed=None if weight.is_meta else 0,  # leaves the script's random numbers as they were
        _weight=None if weight.is_meta else weight.data.cpu(),
    )
    replace_values_(weight, weight.new_empty(0, layer.embedding_dim, device="cpu" if weight.is_meta else weight.device))
    table = cast(_Converted, layer)
    table.__class__ = _converted_class(cast(type, type(layer)))
    table.__setstate__(vars(template) | vars(layer) | {"padding_idx": template.padding_idx})


def replace_values_(weight: torch.Tensor, values: torch.Tensor) -> None:
    """Give a parameter other values, of any shape and also in place of the meta device."""
    if weight.is_meta:
        new = nn.Parameter(values, weight.requires_grad)
        vars(new).update(vars(weight))
        torch.utils.swap_tensors(weight, new)  # type: ignore[no-untyped-call]
    else:
        weight.data = values


def _server_class(original: type) -> type[ServerTable]:
    return ServerEmbeddingBag if issubclass(original, nn.EmbeddingBag) else ServerEmbedding


@functools.cache
def _converted_class(original: type) -> type[_Converted]:
    return type(f"Server{original.__name__}", (_Converted, _server_class(original), original), {"_original": original})


def _new_table(original: type) -> _Converted:
    """Pickled models name this function."""
    return object.__new__(_converted_class(original))
