"""Autograd hooks on parameters, which cost next to nothing for each of many small ones.

A call of Python code takes as long as the backward pass of a small tensor. Most hooks are therefore built-in functions:
one that notes an arrival, and one that does nothing while no gradient needs to be seen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle, unserializable_hook

__all__ = ["ParameterHooks"]

_BYTES_PER_CALL = 1 << 14
"""Smaller gradients cross a fast link in less time than it takes to start sending them."""
_IGNORE = deque[object](maxlen=0).append


class ParameterHooks:
    """The hooks on a list of trained parameters, which may grow between calls, and on frozen ones.

    Args:
        before: gets a gradient before autograd adds it to ``p.grad``, and may return another.
        after: runs whenever some bytes of gradients have been added, which `take_arrivals` returns.
    """

    def __init__(self, before: Callable[[torch.Tensor], object], after: Callable[[torch.Tensor], None]) -> None:
        self._before = before
        self._after = after
        self._switch: Any = unserializable_hook(partial(before))  # type: ignore[no-untyped-call]
        self._watched: set[int] = set()
        self._indices: dict[int, int] = {}
        self._arrived: deque[torch.Tensor] = deque()
        self._handles: list[RemovableHandle] = []

    def add_before(self, params: Sequence[Any]) -> None:
        """Call ``before`` for these parameters, also for those that are frozen now."""
        for param in params:
            if id(param) not in self._watched and (param.is_floating_point() or param.is_complex()):
                self._watched.add(id(param))
                was_trained = param.requires_grad
                self._handles.append(param.requires_grad_(True).register_hook(self._switch))
                param.requires_grad_(was_trained)  # torch keeps the hook

    def add_after(self, params: Sequence[Any], *, chunk_bytes: int) -> None:
        """Note the arrivals of these parameters, whose gradients are sent in chunks of at most that size; 0: any."""
        num_bytes = 0
        for index in range(len(self._indices), len(params)):
            param = params[index]
            self._indices[id(param)] = index
            self._handles.append(param.register_post_accumulate_grad_hook(self._arrived.append))
            num_bytes += param.nbytes
            if num_bytes >= min(_BYTES_PER_CALL, chunk_bytes or _BYTES_PER_CALL):
                num_bytes = 0
                self._handles.append(param.register_post_accumulate_grad_hook(self._after))

    def call_before(self, is_on: bool) -> None:
        """Turn ``before`` on or off for all parameters at once."""
        self._switch.__setstate__((self._before if is_on else _IGNORE, (), {}, vars(self._switch)))

    def take_arrivals(self) -> list[int]:
        """Return the indices of the parameters that have got a gradient since the last call, in that order."""
        return [self._indices[id(self._arrived.popleft())] for _ in range(len(self._arrived))]

    def remove(self) -> None:
        """Remove all hooks."""
        for handle in self._handles:
            handle.remove()
