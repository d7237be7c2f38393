"""Finds the optimizer state that is itself a position in parameter space.

Some optimizers compute the parameters from such state instead of continuing from them: master weights, the initial
point of MADGRAD, the ``z`` of schedule-free optimizers. A merge must move it too, or the next step would undo it.
Such state is recognized by being near the parameters; moments of gradients are near zero instead.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer

__all__ = ["ParameterCopies"]

_NEAR_FRAC = 0.75
"""The largest distance of a copy from the parameters, over their norm."""


class ParameterCopies:
    """The copies that some optimizers keep. Those of ``torch.optim`` all continue from the parameters.

    Args:
        optimizers: returns the optimizers.
    """

    def __init__(self, optimizers: Callable[[], Iterable[Optimizer]]) -> None:
        self._optimizers = optimizers
        self._is_copy: weakref.WeakKeyDictionary[Optimizer, dict[str, bool]] = weakref.WeakKeyDictionary()
        """By the name of a state, judged once over all parameters."""

    def of(self, param: torch.Tensor) -> list[torch.Tensor]:
        """Return the copies of a parameter."""
        copies = []
        for optimizer in self._optimizers():
            if type(optimizer).__module__.startswith("torch.optim."):
                continue
            is_copy = self._is_copy.setdefault(optimizer, {})
            for name, value in _shaped_state(optimizer, param):
                if name not in is_copy:
                    is_copy[name] = _is_near(optimizer, name)
                if is_copy[name]:
                    copies.append(value)
        return copies


def _shaped_state(optimizer: Optimizer, param: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    state: Any = optimizer.state.get(param)
    for name, value in state.items() if isinstance(state, dict) else ():
        if not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != param.shape:
            continue
        is_number = value.is_floating_point() or value.is_complex()
        if is_number and value.is_complex() == param.is_complex() and value.data_ptr() != param.data_ptr():
            yield name, value


@torch.no_grad()
def _is_near(optimizer: Optimizer, name: str) -> bool:
    distance = 0.0
    norm = 0.0
    for group in optimizer.param_groups:
        for param in group["params"]:
            if (value := dict(_shaped_state(optimizer, param)).get(name)) is not None:
                distance += float(torch.dist(value.to(param), param)) ** 2
                norm += float(torch.linalg.vector_norm(param)) ** 2
    return distance < _NEAR_FRAC**2 * norm
