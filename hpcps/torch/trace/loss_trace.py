"""The trace of a loss's trial: an `OpTrace` that also says which tensors are the gradients of parameters."""

from __future__ import annotations

from typing import Any

import torch

from hpcps.torch.trace.op_trace import OpTrace

__all__ = ["GRADIENTS", "LossTrace"]

GRADIENTS = "<gradients>"
"""Marks the gradients that a backward pass has left in parameters."""


class LossTrace(OpTrace):  # type: ignore[no-untyped-call]
    """Marks the gradients before the first operator after a backward pass, when their reduction has replaced them."""

    def __init__(self) -> None:
        self._trained: dict[int, torch.Tensor] = {}
        super().__init__()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._is_stopped:
            self._watch_gradients()
        return super().__torch_dispatch__(func, types, args, kwargs)

    def _watch_gradients(self) -> None:
        if torch._C._current_graph_task_id() != -1:
            leaf = getattr(torch._C._current_autograd_node(), "variable", None)
            if isinstance(leaf, torch.nn.Parameter):
                self._trained[id(leaf)] = leaf
        elif self._trained:
            params = self._trained
            self._trained = {}
            self.mark(GRADIENTS, [each.grad for each in params.values() if type(each.grad) is torch.Tensor])
