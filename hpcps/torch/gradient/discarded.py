"""Stands for a gradient that the script has assigned to ``p.grad`` in a batch without a step.

The group takes such a batch for skipped. That is right if the script then clears or overwrites the gradient. If it adds
to it instead, the batches could not get their own weights, so any other use raises.
"""

from __future__ import annotations

from typing import Any

import torch

from hpcps.errors import DataError
from hpcps.torch.gradient.exposed import GradientProxy
from hpcps.torch.gradient.zeroing import OVERWRITING

__all__ = ["DiscardedGradient", "is_discarded"]


class DiscardedGradient(GradientProxy):
    """The ``grad`` of ``param``. Overwriting it in place puts a plain tensor there again."""

    __torch_function__: Any = torch._C._disabled_torch_function_impl  # its shape and device can be read

    def __init__(self, param: torch.Tensor) -> None:
        self.param = param
        self.held: torch.Tensor | None = None

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "data":
            self.param.grad = self.held = value.detach()
        else:
            super().__setattr__(name, value)

    def resolve(self) -> torch.Tensor:
        if self.held is None:
            raise DataError(
                "cannot use a p.grad that the script has assigned in an earlier batch without a step, because that"
                " batch counts as skipped; accumulate with torch.autograd.backward(params, grads) instead of assigning,"
                " or call optimizer.zero_grad() to discard it"
            )
        return self.held

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        name = operation.overloadpacket.__name__
        if name == "detach" and args[0].held is None:  # as in p.grad.data.zero_()
            return cls(args[0].param)
        for each in args[0] if isinstance(args[0], list) else args[:1]:
            if name in OVERWRITING and isinstance(each, cls) and each.held is None:
                each.param.grad = each.held = torch.zeros_like(each.param)
        return super().__torch_dispatch__(operation, types, args, kwargs)


def is_discarded(gradient: torch.Tensor | None) -> bool:
    """Whether a ``p.grad`` is a `DiscardedGradient` that the script has not overwritten."""
    return isinstance(gradient, DiscardedGradient) and gradient.held is None
