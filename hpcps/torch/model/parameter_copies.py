"""Finds the optimizer state that is itself a position in parameter space.

Some optimizers compute the parameters from such state instead of continuing from them: master weights, the initial
point of MADGRAD, the ``z`` of schedule-free optimizers. A merge must move it too, or the next step would undo it.
Such state is recognized by its correlation with the parameters, and by having their scale; zeros, by their effect.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch.optim import Optimizer

from hpcps.torch.model.optimizer_trial import is_initial_point
from hpcps.torch.state.undo import walk

__all__ = ["ParameterCopies", "has_hidden_tensors"]

logger = logging.getLogger(__name__)

_TORCH_STATE = frozenset(
    {"acc_delta", "ax", "exp_avg", "exp_avg_sq", "exp_inf", "grad_avg", "max_exp_avg_sq", "momentum_buffer", "prev"}
    | {"eta", "mu", "mu_product", "square_avg", "step", "step_size", "sum", "variance"}
)
"""The state of ``torch.optim``, whose optimizers all continue from the parameters."""
_MAX_SAMPLED = 1 << 14
"""Values of one tensor."""
_MIN_CORRELATION = 0.2
"""That of an initial point from which the parameters have moved by five times its norm."""
_CHANCE_SIGMAS = 5.0
_SURE_CORRELATION = 0.9
_MAX_SCALE_FACTOR = 3.0
"""Weight decay correlates a moment with the parameters too, but at a far smaller scale."""


class ParameterCopies:
    """The copies that some optimizers keep.

    Args:
        optimizers: returns the optimizers.
    """

    def __init__(self, optimizers: Callable[[], Iterable[Optimizer]]) -> None:
        self._optimizers = optimizers
        self._is_copy: weakref.WeakKeyDictionary[Optimizer, dict[str, bool]] = weakref.WeakKeyDictionary()
        """By the name of a state, judged once over all parameters."""

    def of(self, param: torch.Tensor) -> list[torch.Tensor]:
        """Return the copies of a parameter."""
        copies: dict[int, torch.Tensor] = {}  # by address: a wrapper may share its state with an inner optimizer
        for optimizer in self._optimizers():
            is_copy = self._is_copy.setdefault(optimizer, {})
            for name, value in _shaped_state(optimizer, param):
                if name not in is_copy:
                    is_copy[name] = _resembles_parameters(optimizer, name)
                    verdict = "is a copy of the parameters, so merges update it" if is_copy[name] else "is not merged"
                    logger.info("the state %r of %s %s", name, type(optimizer).__name__, verdict)
                if is_copy[name]:
                    copies[value.data_ptr()] = value
        return list(copies.values())


def has_hidden_tensors(optimizer: Optimizer) -> bool:
    """Whether an optimizer keeps tensors in its attributes or parameter groups, where a merge cannot update a copy."""
    visible = {id(each) for each in walk([optimizer.state, [group["params"] for group in optimizer.param_groups]])}
    tensors = (each for each in walk(vars(optimizer)) if torch.is_tensor(each) and id(each) not in visible)
    return any(each.numel() > 1 and each.is_floating_point() for each in tensors)


def _shaped_state(optimizer: Optimizer, param: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    state: Any = optimizer.state.get(param)
    for name, value in state.items() if isinstance(state, dict) else ():
        if name in _TORCH_STATE or not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != param.shape:
            continue
        is_number = value.is_floating_point() or value.is_complex()
        if is_number and value.is_complex() == param.is_complex() and value.data_ptr() != param.data_ptr():
            yield name, value


@torch.no_grad()
def _resembles_parameters(optimizer: Optimizer, name: str) -> bool:
    sums = torch.zeros(2, 2, dtype=torch.float64, device="cpu")
    num_values = 0
    for param in (param for group in optimizer.param_groups for param in group["params"] if param.numel()):
        if (value := dict(_shaped_state(optimizer, param)).get(name)) is not None:
            stride = 1 + param.numel() // _MAX_SAMPLED
            pair = torch.stack([each.reshape(-1)[::stride].real.cpu().double() for each in (value, param)])
            pair -= pair.mean(dim=1, keepdim=True)  # gains near 1 must not resemble a moment that starts at 1
            sums += pair @ pair.T
            num_values += pair.shape[1]
    (state_sum, product_sum), (_, param_sum) = sums.tolist()
    if state_sum == 0:
        return is_initial_point(optimizer, name)
    by_chance = _CHANCE_SIGMAS / math.sqrt(max(1, num_values))
    least = min(_SURE_CORRELATION, max(_MIN_CORRELATION, by_chance))
    has_scale = state_sum / _MAX_SCALE_FACTOR < product_sum < state_sum * _MAX_SCALE_FACTOR
    return bool(has_scale and product_sum > least * math.sqrt(state_sum * param_sum))
