"""Ways in which a script puts a gradient into ``p.grad``. Each is called as ``compute(loss, params)``."""

from __future__ import annotations

from functools import wraps

import torch


def assigning(assign):
    """Return a way to compute that calls ``assign(param, gradient)`` for the parameters that have a ``grad``."""

    @wraps(assign)
    def compute(loss, params):
        for param, gradient in zip(params, torch.autograd.grad(loss, params), strict=True):
            if param.grad is None:
                param.grad = gradient
            else:
                assign(param, gradient)

    return compute


@assigning
def replace(param, gradient):
    param.grad = gradient.reshape(param.grad.shape).to(param.grad.dtype)


@assigning
def replace_data(param, gradient):
    param.grad.data = gradient


@assigning
def copy_into(param, gradient):
    param.grad.copy_(gradient).mul_(0.5).mul_(2)


@assigning
def copy_into_data(param, gradient):
    param.grad.data.copy_(gradient)


@assigning
def zero_and_add(param, gradient):
    param.grad.zero_().add_(gradient)


@assigning
def zero_data_and_add(param, gradient):
    param.grad.data.zero_()
    param.grad += gradient


OVERWRITING = [replace, replace_data, copy_into, zero_and_add, zero_data_and_add]
