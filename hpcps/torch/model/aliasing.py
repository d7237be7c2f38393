"""Finds tensors that share memory, such as weights that were tied by ``head.weight.data = embedding.weight.data``."""

from __future__ import annotations

import re
from collections.abc import Sequence

import torch

__all__ = ["describe_shared_memory"]


def describe_shared_memory(
    trained: Sequence[tuple[str, torch.Tensor]], others: Sequence[tuple[str, torch.Tensor]] = ()
) -> str:
    """Name a trained tensor that shares elements with another tensor, and the remedy; empty if there is none."""
    named = [*trained, *others]
    spans = sorted((str(each.device), *_span(each), at) for at, (_, each) in enumerate(named) if _has_memory(each))
    for position, (device, _, end, at) in enumerate(spans):
        for other_device, other_begin, _, other in spans[position + 1 :]:
            if other_device != device or other_begin >= end:
                break
            if min(at, other) < len(trained) and _overlap(named[at][1], named[other][1]):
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
