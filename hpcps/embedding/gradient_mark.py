"""The ``grad`` of a table's weight between backward and step, when the job holds the gradients of the rows.

It is not None, so that every way to clear a gradient reaches it. It has no elements, like the weight, and absorbs all
other arithmetic, so a loop over all gradients leaves the table out. Scaling and clipping are refused for a table that
was converted from a layer with dense gradients, because the script relies on them.
"""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from hpcps.errors import ConfigError
from hpcps.torch.gradient.zeroing import is_in_place, operation_name, yields_zeros
from hpcps.torch.nested import tensors_in

__all__ = ["GradientMark", "check_not_scaled", "is_zero", "mark_like"]

_REFILLING = ("copy_", "add_", "sub_", "__iadd__", "__isub__", "__setitem__", "data", "_foreach_copy_", "_foreach_add_")
_SCALING = ("mul", "imul", "rmul", "div", "truediv", "itruediv", "clamp", "clamp_min", "clamp_max", "clip")


class GradientMark(torch.Tensor):
    """The placeholder, or an empty tensor that the script has derived from it."""

    was_zeroed = False
    source: weakref.ref[GradientMark] | None = None
    """The mark of which it is a view."""
    dense_table: str | None = None
    """The name of its table, if that had dense gradients before it was converted."""
    was_scaled = False

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            return _call(function, args, kwargs or {})

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _plain(self, num_rows=0).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return _plain(self, num_rows=0)


def mark_like(tensor: torch.Tensor, *, was_zeroed: bool = False) -> GradientMark:
    """Return a new mark with the form of an empty tensor."""
    if torch.is_inference_mode_enabled():  # the context is too slow for every table and step
        with torch.inference_mode(False):
            return mark_like(tensor, was_zeroed=was_zeroed)
    with torch._C.DisableTorchFunctionSubclass():
        mark = torch.Tensor._make_subclass(GradientMark, torch.empty_like(tensor))
    mark.was_zeroed = was_zeroed
    return mark


def check_not_scaled(gradient: object) -> None:
    """Refuse a new gradient that the script has scaled or clipped from the mark of a formerly dense table."""
    if isinstance(gradient, GradientMark) and gradient.was_scaled:
        _refuse_scaling(gradient)


def _refuse_scaling(mark: GradientMark) -> None:
    if mark.dense_table is not None:
        raise ConfigError(
            f"cannot clip or scale the gradient of table {mark.dense_table!r}: since convert_embeddings, only the"
            " servers sum it; use the other parameters, [p for p in model.parameters() if p.numel()], scale the loss,"
            " or keep the layer on the workers with exclude="
        )


def is_zero(gradient: torch.Tensor) -> bool:
    """Return whether a mark, or the tensor that the script has put in its place, stands for a cleared gradient."""
    if isinstance(gradient, GradientMark):
        return _root(gradient).was_zeroed
    return bool(gradient.numel()) and not gradient.any()


def _call(function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    name = operation_name(function)
    operands = (*args, *kwargs.values())
    first = operands[0] if operands else None
    zeroes = yields_zeros(name, operands, _is_zero_operand)
    scales = not zeroes and name.removeprefix("_foreach").strip("_") in _SCALING
    for each in _marks_in(first) if scales and is_in_place(name) else ():
        _refuse_scaling(_root(each))
    if name in ("data", "copy_") and len(operands) > 1 and isinstance(first, GradientMark):
        check_not_scaled(operands[1])
    refills = name in _REFILLING and not all(map(is_zero, _marks_in(operands[1:])))
    if refills or (zeroes and (is_in_place(name) or name == "data")):
        for each in _marks_in(first):
            _root(each).was_zeroed = zeroes
    if is_in_place(name) and isinstance(first, torch.Tensor) and not first.numel():
        return first
    try:
        result = function(*args, **kwargs)
    except (IndexError, RuntimeError):  # a maximum needs an element, and noise has the shape of the whole table
        result = function(*tree_map_only(GradientMark, lambda each: _plain(each, num_rows=1), args), **kwargs)
        if not (isinstance(result, torch.Tensor) and result.dim() and isinstance(first, GradientMark)):
            return result
        return mark_like(first)
    if type(result) is not torch.Tensor or result.numel():
        return result
    mark = mark_like(result, was_zeroed=zeroes)
    if isinstance(first, GradientMark) and (name in ("data", "detach") or result._base is not None):
        mark.source = weakref.ref(_root(first))
    if scales and (scaled := _marks_in(operands)):
        mark.dense_table = _root(scaled[0]).dense_table
        mark.was_scaled = True
    return mark


def _is_zero_operand(value: torch.Tensor) -> bool:
    """Clipping multiplies by a single value. On a device it is not read, because that would wait."""
    return (isinstance(value, GradientMark) or (value.is_cpu and not value.dim())) and is_zero(value)


def _marks_in(value: object) -> list[GradientMark]:
    return [each for each in tensors_in(value) if isinstance(each, GradientMark)]


def _root(mark: GradientMark) -> GradientMark:
    source = None if mark.source is None else mark.source()
    return mark if source is None else source


def _plain(mark: GradientMark, *, num_rows: int) -> torch.Tensor:
    with torch._C.DisableTorchFunctionSubclass():
        return torch.zeros([length or num_rows for length in mark.shape], dtype=mark.dtype, device=mark.device)
