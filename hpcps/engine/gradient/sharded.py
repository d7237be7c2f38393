"""A placeholder for ``p.grad`` when the gradient is sharded over the members of a group."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from hpcps.engine.intercept.autograd import uncompiled
from hpcps.errors import DataError

__all__ = ["ShardedGradient"]

_UNSCALE = torch.ops.aten._amp_foreach_non_finite_check_and_unscale_.default
_ZERO = torch.ops.aten.zero_.default
_HARMLESS = (_ZERO, torch.ops.aten.detach.default)
"""The operations of ``Module.zero_grad``."""
_ASSIGNMENT = "an assignment to .data"
_CHECK_ASSIGNMENT = torch.ops.aten._has_compatible_shallow_copy_type.default
"""The one operator that ``x.data = y`` calls. torch does not tell the class of y, and takes its memory as it is."""
_KEY = torch._C.DispatchKey.PythonTLSSnapshot
"""Plain tensors lack this dispatch key, so they never reach a kernel for it."""
_library = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
_lock = threading.Lock()


class ShardedGradient(torch.Tensor):
    """A tensor without data that raises when it is read, but supports ``GradScaler``.

    Args:
        param: the parameter that it belongs to.
        number: the parameter's index.
        unscale: multiplies the gradients of some parameters by a factor and returns whether they are finite.
    """

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]
    number: int
    unscale: Callable[[Sequence[int], float], bool]
    owner: weakref.ref[torch.Tensor]
    """The parameter."""

    @staticmethod
    def __new__(
        cls, param: torch.Tensor, number: int, unscale: Callable[[Sequence[int], float], bool]
    ) -> ShardedGradient:
        with _lock:
            _watch_assignments()
        made: ShardedGradient = torch.Tensor._make_wrapper_subclass(
            cls, param.shape, strides=param.stride(), dtype=param.dtype, device=param.device
        )
        made.number = number
        made.unscale = unscale
        made.owner = weakref.ref(param)
        return made

    @property
    def data(self) -> torch.Tensor:
        return self

    @data.setter
    def data(self, value: torch.Tensor) -> None:
        if value is not self:  # ``Module.to`` assigns a gradient that need not move to itself
            _refuse(_ASSIGNMENT)

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Sequence[type], args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if operation is _UNSCALE:
            gradients, found_inf, factor = args
            if not gradients[0].unscale([gradient.number for gradient in gradients], float(factor)):
                found_inf.fill_(1.0)
            return None
        if operation is _ZERO:  # there is no data to zero, so drop the gradient
            param = args[0].owner()
            if param is not None and param.grad is args[0]:
                param.grad = None
        if operation in _HARMLESS:
            return args[0]
        _refuse(operation)

    def __repr__(self, **_: object) -> str:  # type: ignore[override]
        return f"ShardedGradient(shape={tuple(self.shape)})"


@functools.cache
def _watch_assignments() -> None:
    def check(keys: Any, target: torch.Tensor, source: torch.Tensor) -> Any:
        if isinstance(target, ShardedGradient):  # a script's assignment to it ends in its own setter
            return True
        if isinstance(source, ShardedGradient):
            _refuse(_ASSIGNMENT)
        with torch._C.DisableTorchFunction():
            return _CHECK_ASSIGNMENT.redispatch(keys.remove(_KEY), target, source)

    _library.impl(_CHECK_ASSIGNMENT, uncompiled(check), _KEY.name, with_keyset=True)  # type: ignore[no-untyped-call]


def _refuse(operation: object) -> NoReturn:
    raise DataError(
        f"cannot use p.grad in {operation}: with gradients='sharded' each member of the group holds a part of it;"
        " call optimizer.clip_grad_norm_ or set max_grad_norm, call zero_grad before each backward, or use"
        " gradients='replicated'"
    )
