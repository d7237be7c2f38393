"""Runs the step of an elementwise optimizer on several threads, each on its own slice of the parameters.

Torch would instead divide each of the step's operators among OpenMP threads, which spin at a barrier after every one.
If another process takes one of their cores, two such threads need over twice as long as one. These threads meet once
per step, and sleep while they wait.
"""

from __future__ import annotations

import functools
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch
from torch.optim import Optimizer

__all__ = ["step_in_slices"]

_MIN_SLICE_ELEMS = 1 << 17
"""About a millisecond of work, against the time for which a slice holds the GIL."""
_BOUNDARY_ELEMS = 4096
"""A multiple of every vector width, so that each element is rounded as it would be on one thread."""


def step_in_slices(optimizer: Optimizer, step: Callable[[Optimizer], object]) -> None:
    """Give the result of ``step(optimizer)``, for flat parameters on the CPU whose state is updated in place."""
    params = [param for group in optimizer.param_groups for param in group["params"] if param.grad is not None]
    numel = sum(param.numel() for param in params)
    num_threads = torch.get_num_threads()
    num_slices = min(num_threads, numel // _MIN_SLICE_ELEMS)
    if num_slices < 2 or not all(optimizer.state.get(param) for param in params):  # the first step makes the state
        step(optimizer)
        return
    slices = _cut(optimizer, slice_elems=-(-numel // num_slices))
    list(_pool(num_threads).map(step, slices))


def _cut(optimizer: Optimizer, *, slice_elems: int) -> list[Optimizer]:
    """Return optimizers on views of consecutive ranges of the parameters, their gradients and their state."""
    slices: list[Optimizer] = []
    free_elems = 0
    for index, group in enumerate(optimizer.param_groups):
        for param in (each for each in group["params"] if each.grad is not None):
            begin = 0
            while begin == 0 or begin < param.numel():
                if free_elems <= 0:
                    slices.append(_without_params(optimizer))
                    free_elems = slice_elems
                part = slice(begin, begin + -(-free_elems // _BOUNDARY_ELEMS) * _BOUNDARY_ELEMS)
                view = param[part]
                view.grad = param.grad[part]
                slices[-1].param_groups[index]["params"].append(view)
                slices[-1].state[view] = {name: _part_of(each, part) for name, each in optimizer.state[param].items()}
                free_elems -= view.numel()
                begin = part.stop
    return slices


def _part_of(state: Any, part: slice) -> Any:
    """Every slice advances the scalars, such as the step count, so only the first gets the real ones."""
    if not torch.is_tensor(state):
        return state
    if state.dim():
        return state[part]
    return state.clone() if part.start else state


def _without_params(optimizer: Optimizer) -> Optimizer:
    made = object.__new__(type(optimizer))
    vars(made).update(vars(optimizer))
    made.param_groups = [group | {"params": []} for group in optimizer.param_groups]
    made.state = defaultdict(dict)
    return made


@functools.cache
def _pool(num_threads: int) -> ThreadPoolExecutor:
    """Start threads in which torch starts no further ones."""
    started = threading.Barrier(num_threads)

    def prepare(_: int) -> None:
        torch.get_num_threads()  # a thread's first call applies the process's count, and would undo the next line
        torch.set_num_threads(1)
        started.wait()

    pool = ThreadPoolExecutor(num_threads, "hpcps-update")
    list(pool.map(prepare, range(num_threads)))
    torch.set_num_threads(num_threads)  # the last call also sets the count of future threads
    return pool
