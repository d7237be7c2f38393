"""Finds optimizers that overwrite their parameters from a more precise copy, and so would undo a merge."""

from __future__ import annotations

import torch

__all__ = ["describe_master_weights"]


def describe_master_weights(optimizer: torch.optim.Optimizer) -> str:
    """Return which state of an optimizer that has just stepped is such a copy, or ""."""
    for param, state in optimizer.state.items():
        if isinstance(param, torch.Tensor) and isinstance(state, dict):
            for name, value in state.items():
                if _is_wider_copy(value, param.detach()):
                    return f"{type(optimizer).__name__} keeps master weights in {name!r}, which would undo every merge"
    return ""


def _is_wider_copy(value: object, param: torch.Tensor) -> bool:
    if not isinstance(value, torch.Tensor) or value.shape != param.shape or value.itemsize <= param.itemsize:
        return False
    return bool(param.any()) and torch.equal(value.to(param), param)
