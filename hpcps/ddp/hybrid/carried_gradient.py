"""Keeps a group's gradient right when the script accumulates without ``no_sync``.

A group divides its sum by its fraction of the global batch. A gradient that is already reduced and stays in ``p.grad``
must not be divided again. So the later backward passes of a step are divided as they accumulate, and the members then
take the plain mean, which leaves the carried part as it is.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

__all__ = ["CarriedGradient"]

_Gradients = tuple[torch.Tensor | None, ...]


class CarriedGradient:
    """Scales what autograd adds to some parameters' gradients.

    Attributes:
        is_carried: ``p.grad`` may hold a reduced gradient that no optimizer has used.
    """

    def __init__(self, params: Sequence[torch.Tensor]) -> None:
        self.is_carried = False
        self._params = params
        self._factor = 1.0
        self._may_be_cleared = False
        # Unlike a tensor's hook, that of its accumulator does not run for torch.autograd.grad.
        self._nodes = [_accumulator(param) for param in params]
        self._hooks = [node.register_prehook(self._scale) for node in self._nodes]

    def begin(self, factor: float) -> None:
        """Multiply further gradients by ``factor``, after a reduction."""
        self.is_carried = True
        self._factor = factor
        self._may_be_cleared = True

    def end(self) -> None:
        """Run when the gradient has been used."""
        self.is_carried = False

    def begin_pass(self) -> None:
        """Run before a forward pass. Until its backward pass, a script without an optimizer may clear the gradient."""
        self._may_be_cleared = True

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _scale(self, gradients: _Gradients) -> _Gradients | None:
        if self.is_carried and self._may_be_cleared:
            self._may_be_cleared = False
            self.is_carried = any(param.grad is not None and param.grad.any() for param in self._params)
        if not self.is_carried or self._factor == 1:
            return None
        return tuple(None if each is None else each * self._factor for each in gradients)


def _accumulator(param: torch.Tensor) -> torch.autograd.graph.Node:
    """Also of a frozen parameter, which the script may unfreeze."""
    was_trained = param.requires_grad
    node = torch.autograd.graph.get_gradient_edge(param.requires_grad_()).node
    param.requires_grad_(was_trained)
    return node
