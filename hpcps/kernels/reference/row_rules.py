"""The update rules of embedding rows in numpy; ``ext/rows.cpp`` computes the same bits."""

from __future__ import annotations

import math
from collections.abc import Mapping

import numpy as np

from hpcps.kernels.reference.arrays import Floats

__all__ = ["OPTIONS_OF", "apply_rule_", "check_options", "state_dim_of"]

OPTIONS_OF = {
    "sgd": ["lr"],
    "adagrad": ["lr", "lr_decay", "eps", "initial_accumulator_value", "step"],
    "sparse_adam": ["lr", "beta1", "beta2", "eps", "step"],
    "rowwise_adagrad": ["lr", "lr_decay", "eps", "initial_accumulator_value", "step"],
    "ftrl": ["lr", "l1", "l2", "beta", "step"],
}
_OPTIONAL = {"weight_decay", "decoupled_decay"}
_NUM_LANES = 8  # partial sums of a row's squares, as in the extension


def state_dim_of(rule: str, dim: int) -> int:
    """The number of state values that a rule keeps per row."""
    return {"sgd": 0, "rowwise_adagrad": 1, "adagrad": dim}.get(rule, 2 * dim)


def check_options(rule: str, numbers: Mapping[str, float]) -> None:
    """Raise a ValueError unless these are valid options of the rule."""
    names = OPTIONS_OF[rule]
    if set(numbers) - _OPTIONAL != set(names) or not all(
        int(name == "step") <= value < (1 if name in ("beta1", "beta2") else math.inf)
        for name, value in numbers.items()
    ):
        raise ValueError(
            f"cannot step with options: {numbers}, {rule} needs {names}; pass these, finite and at least 0,"
            " step at least 1, betas below 1"
        )


def apply_rule_(rule: str, rows: Floats, *, sums: Floats, factor: float, numbers: Mapping[str, float]) -> None:
    """Update rows, each followed by its state, with their summed gradients, which are overwritten."""
    dim = sums.shape[1]
    values, first, second = (rows[:, at * dim : (at + 1) * dim] for at in range(3))
    step = numbers.get("step", 1)
    lr = numbers["lr"] / (1 + (step - 1) * numbers.get("lr_decay", 0))
    eps = np.float32(numbers.get("eps", 0))
    weight_decay = np.float32(numbers.get("weight_decay", 0))
    shrink = np.float32(1 - lr * numbers.get("decoupled_decay", 0))
    if weight_decay != 0 or shrink != 1:
        in_use = sums.any(axis=1)
        sums[in_use] += weight_decay * values[in_use]
        values[in_use] *= shrink
    grads = sums * np.float32(factor)
    if rule == "sgd":
        values -= np.float32(lr) * grads
    elif rule == "adagrad":
        first += grads * grads
        values -= np.float32(lr) * (grads / (np.sqrt(first) + eps))
    elif rule == "rowwise_adagrad":
        first[:, 0] += _mean_square(grads)
        root = np.sqrt(first[:, :1]) + eps
        values -= np.divide(np.float32(lr), root, out=np.zeros_like(root), where=root != 0) * grads
    elif rule == "ftrl":
        _ftrl_(values, grads, squares=first, penalty=second, numbers=numbers)
    else:
        beta1 = numbers["beta1"]
        beta2 = numbers["beta2"]
        first += (grads - first) * np.float32(1 - beta1)
        second += (grads * grads - second) * np.float32(1 - beta2)
        step_size = lr * math.sqrt(1 - beta2**step) / (1 - beta1**step)
        values -= np.float32(step_size) * (first / (np.sqrt(second) + eps))


def _mean_square(grads: Floats) -> Floats:
    lanes = np.zeros((len(grads), _NUM_LANES), np.float32)
    for at in range(0, grads.shape[1], _NUM_LANES):
        block = grads[:, at : at + _NUM_LANES]
        lanes[:, : block.shape[1]] += block * block
    total: Floats = lanes.cumsum(axis=1)[:, -1]  # sum() would add pairwise
    total /= np.float32(grads.shape[1])
    return total


def _ftrl_(values: Floats, grads: Floats, *, squares: Floats, penalty: Floats, numbers: Mapping[str, float]) -> None:
    """``hpcps/torch/optim.py`` derives this form of FTRL-Proximal."""
    lr, l1, l2, beta = (np.float32(numbers[name]) for name in ("lr", "l1", "l2", "beta"))
    squares += grads * grads
    if lr == 0:
        return
    in_use = grads * grads != 0
    grad = grads[in_use]
    weight = values[in_use]
    before = penalty[in_use]
    root = np.sqrt(squares[in_use]) + beta
    minus_z = root * weight / lr + (before - grad)
    clipped = np.where(minus_z < -l1, -l1, np.where(minus_z > l1, l1, minus_z))
    moved = weight - lr * ((grad + (clipped + l2 * weight - before)) / (root + lr * l2))
    moved[clipped == minus_z] = 0
    values[in_use] = moved
    penalty[in_use] = clipped + l2 * moved
