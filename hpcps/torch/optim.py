"""The optimizers of recommendation models that ``torch.optim`` lacks.

They train any parameter, with dense or sparse gradients, and need no job. Servers apply the same formulas to the rows
of tables (``embedding/optimizers.py``). Checkpoints name the classes by this module.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import torch
from torch.optim.optimizer import ParamsT

from hpcps.engine.model.trained_model import restore_dtypes_
from hpcps.errors import ConfigError

__all__ = ["FTRL", "RowWiseAdagrad"]

_BLOCK_ELEMS = 1 << 16
"""For each thread."""


class _RowOptimizer(torch.optim.Optimizer, ABC):
    """Applies a dense update to a whole parameter, or to the rows of its sparse gradient, in at least float32."""

    _ignores_zero_rows = True
    """A dense gradient gives the result of the sparse one, so servers can train ``nn.Embedding(sparse=True)``."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Check a group's options, and add it.

        :meta private:
        """
        for name, default in self.defaults.items():
            value = param_group.get(name, default)
            if not 0 <= value < math.inf:
                raise ConfigError(f"cannot use {type(self).__name__} with {name}={value}; need a finite value >= 0")
        super().add_param_group(param_group)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state without rounding it to the type of 16-bit parameters.

        :meta private:
        """
        super().load_state_dict(state_dict)
        restore_dtypes_(self, state_dict["state"])

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient, and return the loss of ``closure``."""
        with torch.enable_grad():
            loss = closure() if closure is not None else None
        with torch.no_grad():
            for group in self.param_groups:
                for param in group["params"]:
                    if param.numel() and param.grad is not None:
                        self._step_parameter(param, param.grad, group)
        return loss

    def _step_parameter(self, param: torch.Tensor, grad: torch.Tensor, group: dict[str, Any]) -> None:
        if param.is_complex():
            raise ConfigError(f"cannot train a complex parameter with {type(self).__name__}; use real ones")
        dtype = torch.promote_types(param.dtype, torch.float32)
        state = self.state[param]
        if not state:
            state.update(self._new_state(param, group, dtype), step=torch.zeros((), dtype=torch.float64, device="cpu"))
        state["step"] += 1
        options = group | {"step": float(state["step"])}
        tensors = {name: value for name, value in state.items() if name != "step"}
        if grad.is_sparse and grad.sparse_dim() == 1:
            grad = grad.coalesce()
            ids = grad.indices()[0]
            rows = param[ids].to(dtype)
            used = {name: value[ids] for name, value in tensors.items()}
            self._update_(rows, grad.values().to(dtype), used, options)
            param[ids] = rows.to(param.dtype)
            for name, value in used.items():
                tensors[name][ids] = value
        else:
            weight = param.to(dtype)
            grad = grad.to_dense().to(dtype)
            for at in _blocks(param):
                self._update_(weight[at], grad[at], {name: value[at] for name, value in tensors.items()}, options)
            if weight is not param:
                param.copy_(weight)

    @abstractmethod
    def _new_state(self, param: torch.Tensor, group: dict[str, Any], dtype: torch.dtype) -> dict[str, torch.Tensor]:
        """The state of a parameter before its first step; each tensor has its number of rows."""

    @abstractmethod
    def _update_(
        self, weight: torch.Tensor, grad: torch.Tensor, state: dict[str, torch.Tensor], options: dict[str, Any]
    ) -> None:
        """Update rows and their state in place."""


class RowWiseAdagrad(_RowOptimizer):
    """Adagrad with one accumulator per row, as in FBGEMM and TorchRec: it sums the mean square of the row's gradient.

    A table takes about half the memory that it takes with Adagrad. A row is an index of the first dimension, so a
    vector is trained as by Adagrad.

    Args:
        params: parameters or parameter groups.
        lr: the learning rate.
        lr_decay: step t uses ``lr / (1 + (t - 1) * lr_decay)``.
        weight_decay: L2 penalty of the rows in use, which are those with a nonzero gradient in the step.
        initial_accumulator_value: a row's accumulator before its first step.
        eps: added to the root of the accumulator.
        decoupled_weight_decay: shrink the rows in use by ``lr * weight_decay``, as AdamW does; no L2 penalty.

    Raises:
        ConfigError: an option is negative or not finite.

    Example:
        optimizer = ht.DistributedOptimizer(ht.RowWiseAdagrad(model.parameters(), lr=0.05), model, job)
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-2,
        *,
        lr_decay: float = 0.0,
        weight_decay: float = 0.0,
        initial_accumulator_value: float = 0.0,
        eps: float = 1e-10,
        decoupled_weight_decay: bool = False,
    ) -> None:
        defaults = {
            "lr": lr,
            "lr_decay": lr_decay,
            "weight_decay": weight_decay,
            "initial_accumulator_value": initial_accumulator_value,
            "eps": eps,
            "decoupled_weight_decay": decoupled_weight_decay,
        }
        super().__init__(params, defaults)

    def _new_state(self, param: torch.Tensor, group: dict[str, Any], dtype: torch.dtype) -> dict[str, torch.Tensor]:
        shape = (*param.shape[:1], *(1 for _ in param.shape[1:]))
        return {"sum": param.new_full(shape, group["initial_accumulator_value"], dtype=dtype)}

    def _update_(
        self, weight: torch.Tensor, grad: torch.Tensor, state: dict[str, torch.Tensor], options: dict[str, Any]
    ) -> None:
        lr = options["lr"] / (1 + (options["step"] - 1) * options["lr_decay"])
        if options["weight_decay"]:
            decay = options["weight_decay"] * (_row_mean(grad.abs()) != 0).to(weight.dtype)
            if options["decoupled_weight_decay"]:
                weight.mul_(1 - lr * decay)
            else:
                grad = grad + decay * weight
        root = state["sum"].add_(_row_mean(grad * grad)).sqrt() + options["eps"]
        weight.sub_((lr / root).masked_fill_(root == 0, 0) * grad)


class FTRL(_RowOptimizer):
    """FTRL-Proximal (McMahan et al., 2013), whose L1 penalty sets weights to exactly zero.

    From weights of zero and at a constant ``lr`` this is the published algorithm. It also continues from random or
    loaded weights, and a scheduler scales only later updates. A weight whose gradient is zero does not change.

    Args:
        params: parameters or parameter groups.
        lr: a weight's rate is ``lr / (beta + sqrt(sum of its squared gradients))``.
        l1: the L1 penalty, relative to the sum of the losses of all steps.
        l2: the L2 penalty, on the scale of ``l1``: ``l2 / 2`` times the squared weights.
        beta: limits the learning rate of the first steps. Like the penalties, it has the scale of the gradients.

    Raises:
        ConfigError: an option is negative or not finite.

    Example:
        optimizer = ht.DistributedOptimizer(ht.FTRL(model.parameters(), lr=0.1, l1=1e-3, beta=0.01), model, job)
    """

    def __init__(
        self, params: ParamsT, lr: float = 0.1, *, l1: float = 0.0, l2: float = 0.0, beta: float = 1.0
    ) -> None:
        super().__init__(params, {"lr": lr, "l1": l1, "l2": l2, "beta": beta})

    def _new_state(self, param: torch.Tensor, group: dict[str, Any], dtype: torch.dtype) -> dict[str, torch.Tensor]:
        return {name: torch.zeros_like(param, dtype=dtype) for name in ("sum", "penalty")}

    def _update_(
        self, weight: torch.Tensor, grad: torch.Tensor, state: dict[str, torch.Tensor], options: dict[str, Any]
    ) -> None:
        # The published form stores z and computes the weight from it, which discards initial, loaded and merged
        # weights. Its solution satisfies -z = weight * root / lr + penalty, where penalty is the subgradient of the L1
        # and L2 terms. Storing that instead gives z from the weight.
        lr, l1, l2 = (options[name] for name in ("lr", "l1", "l2"))
        square = grad * grad
        root = state["sum"].add_(square).sqrt() + options["beta"]
        if lr == 0:
            return
        penalty = state["penalty"]
        minus_z = root * weight / lr + (penalty - grad)
        clipped = minus_z.clamp(-l1, l1)
        moved = weight - lr * ((grad + (clipped + l2 * weight - penalty)) / (root + lr * l2))
        moved.masked_fill_(clipped == minus_z, 0)
        in_use = square != 0
        weight.copy_(moved.where(in_use, weight))
        penalty.copy_((clipped + l2 * moved).where(in_use, penalty))


def _blocks(param: torch.Tensor) -> list[Any]:
    """Return indices that cover a parameter's rows. On a CPU, the intermediate results of a block stay in the cache."""
    if not param.is_cpu or param.numel() <= _BLOCK_ELEMS:
        return [...]
    size = max(1, _BLOCK_ELEMS * torch.get_num_threads() * len(param) // param.numel())
    return [slice(start, start + size) for start in range(0, len(param), size)]


def _row_mean(values: torch.Tensor) -> torch.Tensor:
    return values.mean(tuple(range(1, values.dim())), keepdim=True) if values.dim() > 1 else values
