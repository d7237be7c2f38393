"""Describes parameters as ranges of flat spaces, and finds those that cannot have a range of their own."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import torch
from torch.utils import dlpack

from hpcps.core.layout import TensorSpec
from hpcps.errors import DataError

__all__ = ["describe_parameters", "describe_shared_memory", "describe_tensor", "shaped", "wire_dtype"]

_WIRE = {
    torch.float16: torch.float32,
    torch.bfloat16: torch.float32,
    torch.float32: torch.float32,
    torch.float64: torch.float64,
    torch.complex64: torch.float32,
    torch.complex128: torch.float64,
}
_NAMES = {torch.float32: "float32", torch.float64: "float64"}


def wire_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the real dtype in which gradients of a dtype are summed."""
    return _WIRE[dtype]


def describe_tensor(param: torch.Tensor, name: str, *, param_group: int = 0, whole: bool = False) -> TensorSpec:
    """Describe a trainable parameter for the other ranks.

    Raises:
        DataError: the parameter has no shape yet, or its dtype is not supported.
    """
    if torch.nn.parameter.is_lazy(param):
        raise DataError(
            f"cannot train parameter {name!r}: it belongs to a lazy module and has no shape yet; call the model on one"
            " batch before creating the DistributedOptimizer"
        )
    wire = _WIRE.get(param.dtype)
    if wire is None:
        raise DataError(
            f"cannot train parameter {name!r}: its dtype is {param.dtype}, need one of"
            f" {', '.join(str(dtype) for dtype in _WIRE)}; convert it or freeze it"
        )
    numel = param.numel() * (2 if param.is_complex() else 1)
    shape = tuple(param.shape) or (1,) if whole else ()
    row = numel // len(param) if numel and param.dim() > 1 else 0
    return TensorSpec(name=name, numel=numel, dtype=_NAMES[wire], param_group=param_group, shape=shape, row_elems=row)


def describe_parameters(
    param_groups: Sequence[Mapping[str, object]], names: Mapping[int, str], *, whole: bool = False
) -> tuple[list[torch.nn.Parameter], tuple[TensorSpec, ...]]:
    """Return an optimizer's trainable parameters, in its order, and their descriptions for the servers.

    Args:
        param_groups: the optimizer's parameter groups.
        names: parameter names by ``id``; a tied parameter has its first name in the model.
        whole: whether the optimizer needs unsplit tensors.

    Raises:
        DataError: a parameter's dtype is not supported.
    """
    params: list[torch.nn.Parameter] = []
    specs: list[TensorSpec] = []
    for group_index, group in enumerate(param_groups):
        for param in group["params"]:  # type: ignore[attr-defined]
            if not param.requires_grad:
                continue
            name = names.get(id(param), f"param_groups[{group_index}][{len(params)}]")
            specs.append(describe_tensor(param, name, param_group=group_index, whole=whole))
            params.append(param)
    return params, tuple(specs)


def shaped(flat: torch.Tensor | None, begin: int, end: int, param: torch.nn.Parameter) -> torch.Tensor:
    """View a range of a flat tensor in a parameter's shape, complex values as pairs. ``flat`` is None if empty."""
    if flat is None or begin == end:
        return torch.empty_like(param, dtype=_WIRE[param.dtype] if not param.is_complex() else param.dtype)
    # In a storage object of its own the range has offset 0; a complex view needs an even one.
    own: torch.Tensor = dlpack.from_dlpack(dlpack.to_dlpack(flat[begin:end]))  # type: ignore[attr-defined]
    if param.is_complex():
        return torch.view_as_complex(own.view(*param.shape, 2))
    return own.view(param.shape)


def describe_shared_memory(named: Sequence[tuple[str, torch.Tensor]]) -> str:
    """Name two tensors that share elements, and the remedy; empty if there are none."""
    spans = sorted((str(each.device), *_span(each), at) for at, (_, each) in enumerate(named) if _has_memory(each))
    for position, (device, _, end, at) in enumerate(spans):
        for other_device, other_begin, _, other in spans[position + 1 :]:
            if other_device != device or other_begin >= end:
                break
            if _overlap(named[at][1], named[other][1]):
                first, second = (named[index][0] for index in sorted((at, other)))
                return (
                    f"{first!r} shares its memory with {second!r}; tie them by assigning the parameter itself before"
                    f" the optimizer is made, as in {_in_python(second)} = {_in_python(first)}, or take the view in"
                    " forward"
                )
    return ""


def _has_memory(tensor: torch.Tensor) -> bool:
    is_plain = not torch.nn.parameter.is_lazy(tensor) and tensor.layout == torch.strided
    return is_plain and tensor.numel() > 0 and tensor.data_ptr() != 0


def _span(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the addresses of the first byte and behind the last one."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.itemsize


def _overlap(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Whether two tensors with overlapping spans share an element; columns of one matrix do not."""
    if first.data_ptr() == second.data_ptr() or first.itemsize != second.itemsize:
        return True
    end = max(_span(first)[1], _span(second)[1])
    begin = first.data_ptr()
    marks = torch.zeros((end - begin) // first.itemsize, dtype=torch.bool, device="cpu")
    marks.as_strided(first.shape, first.stride()).fill_(True)
    return bool(marks.as_strided(second.shape, second.stride(), (second.data_ptr() - begin) // first.itemsize).any())


def _in_python(name: str) -> str:
    """Spell a parameter's name as an expression: ``1.weight`` is ``model[1].weight``."""
    return re.sub(r"\.(\d+)(?=\.|$)", r"[\1]", f"model.{name}")
