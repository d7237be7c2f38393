"""What the script can see of a gradient, and a saved gradient that it has not applied yet.

A skipped batch ends with the reduction of an empty gradient, which shows whether all members have skipped it.
A loop that the script leaves early ends the group's step too. Both would discard the gradient of the step's
earlier batches, which one process keeps, so it is saved before and restored after.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

import torch

from hpcps.torch.gradient.sharded import ShardedGradient
from hpcps.torch.intercept.assignments import watch_assignments

__all__ = ["Exposed", "GradientProxy", "InflightGradient", "SavedGradient", "readable", "resolved"]

_Gradient = TypeVar("_Gradient", bound=torch.Tensor | None)


class Exposed:
    """What the script can see of the gradient in progress."""

    __slots__ = ("_versions", "_was_nonzero", "closed", "is_zeroed", "kept", "tensors")

    def __init__(self) -> None:
        self.tensors: dict[int, torch.Tensor] = {}
        """By parameter index, the tensor that was in ``p.grad`` when control last returned to the script."""
        self.kept: set[int] = set()
        """Parameters whose last group gradient the script had not cleared when this gradient began."""
        self.closed: set[int] = set()
        """Kept parameters that this gradient must not add to: the old and the new part need different weights."""
        self.is_zeroed = False
        """The script has discarded an unapplied gradient by zeroing its tensors in place."""
        self._versions: dict[int, int] = {}
        self._was_nonzero: torch.Tensor | bool = False

    def find_uncleared(self, params: Sequence[torch.Tensor]) -> dict[int, torch.Tensor]:
        """Return the ``tensors`` that are still the ``grad`` of their parameters."""
        return {index: grad for index, grad in self.tensors.items() if params[index].grad is grad}

    def watch(self) -> None:
        """Record the ``tensors`` of a reduced gradient before the script gets control, for `check_zeroed`.

        No version counter sees a write through ``grad.data``, so this also notes whether the smallest tensor has
        values. That result stays on its device until it is needed.
        """
        readable = {index: grad for index, grad in self.tensors.items() if not isinstance(grad, ShardedGradient)}
        self._versions = {index: grad._version for index, grad in readable.items()}
        if readable:
            self._was_nonzero = _any(min(readable.values(), key=lambda grad: grad.numel() or math.inf))

    def check_zeroed(self, params: Sequence[torch.Tensor]) -> None:
        """Update ``is_zeroed``, before autograd adds to the tensors. A gradient computed as zero is not zeroed."""
        uncleared = self.find_uncleared(params) if self._versions and not self.is_zeroed else {}
        if uncleared and uncleared.keys() <= self._versions.keys():
            is_written = any(grad._version != self._versions[index] for index, grad in uncleared.items())
            self.is_zeroed = bool(is_written or self._was_nonzero) and not any(map(_any, uncleared.values()))


def _any(grad: torch.Tensor) -> torch.Tensor:
    return (grad._values() if grad.is_sparse else grad).any()


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedGradient:
    """The parts of an unapplied gradient.

    Args:
        tensors: copies of ``p.grad``, by parameter index.
        weight: its weight among the gradients of all groups.
        features: for each feature, the function that restores its part.
        is_zeroed: the script has zeroed the ``tensors`` in place.
        is_abandoned: the script has left a loop since it computed the gradient.
    """

    tensors: Mapping[int, torch.Tensor] = field(default_factory=dict)
    weight: float = 0.0
    features: Sequence[Callable[[], None]] = ()
    is_zeroed: bool = False
    is_abandoned: bool = False

    @property
    def is_empty(self) -> bool:
        """True if there is nothing to restore."""
        return not (self.tensors or self.features)

    def restore_features(self) -> None:
        """Restore the parts that features hold outside ``p.grad``."""
        for restore in self.features:
            restore()


class GradientProxy(torch.Tensor):
    """A tensor subclass with the layout of ``like`` that forwards every operation to the real gradient."""

    @staticmethod
    def __new__(cls, like: torch.Tensor) -> Any:
        watch_assignments(cls, _share_memory)
        return torch.Tensor._make_wrapper_subclass(
            cls, like.shape, strides=like.stride(), dtype=like.dtype, device=like.device
        )

    def resolve(self) -> torch.Tensor:
        """Return the real gradient, which a subclass keeps in its attribute ``held``."""
        raise NotImplementedError

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Handle calls from Python code."""
        return function(*_held(args), **_held(kwargs or {}))

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Handle a backward pass that accumulates into the gradient."""
        result = operation(*_held(args), **_held(kwargs or {}))
        return args[0] if args and result is getattr(args[0], "held", None) else result


class InflightGradient(GradientProxy):
    """Stands for the gradient ``held`` during its push. ``wait`` blocks until its memory may be written."""

    @staticmethod
    def __new__(cls, held: torch.Tensor, wait: Callable[[], None]) -> Any:
        return GradientProxy.__new__(cls, held)

    def __init__(self, held: torch.Tensor, wait: Callable[[], None]) -> None:
        self.held = held
        self.wait = wait

    def resolve(self) -> torch.Tensor:
        self.wait()
        return self.held


def resolved(gradient: _Gradient) -> _Gradient | torch.Tensor:
    """Return the real gradient of a proxy, and anything else as it is."""
    return gradient.resolve() if isinstance(gradient, GradientProxy) else gradient


def readable(gradient: torch.Tensor) -> torch.Tensor:
    """Like `resolved`, for a caller that only reads, and so need not wait for a push."""
    return gradient.held if isinstance(gradient, InflightGradient) else resolved(gradient)


def _share_memory(proxy: GradientProxy) -> torch.Tensor:
    """Give a proxy the memory of its gradient, which ``other.data = p.grad`` takes. Otherwise it has none."""
    gradient = proxy.resolve()
    proxy.data = gradient
    return gradient


def _held(value: Any) -> Any:
    """Replace the proxies in some arguments by their gradients."""
    if isinstance(value, GradientProxy):
        return value.resolve()
    if isinstance(value, dict):
        return {name: _held(each) for name, each in value.items()}
    return type(value)(map(_held, value)) if type(value) in (tuple, list) else value
