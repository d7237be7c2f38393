"""Lets a parameter wait for its new values at its first use, whoever uses it.

While the values are in flight, the script's parameter object holds a stand-in without data, and a spare object holds
the real tensor. They are swapped like those of ``torch.utils.swap_tensors``, so identity, attributes and hooks stay.

    a call from Python    waits, swaps back, and runs as it would have
    a call from C++       (``torch.tensor``, TorchScript) waits, and runs on the real tensor
    a raw pointer         is an error

A parameter whose memory can be reached in another way, such as through a view, is never swapped.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from hpcps.core.patching import patch
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["PendingParameter", "count_aliases", "patch_constructor"]

_ATTRIBUTES = ("grad", "requires_grad", "dtype", "device", "shape")
_NEED_NO_VALUES = {
    *(getattr(torch.Tensor, name).__get__ for name in _ATTRIBUTES),
    torch.Tensor.grad.__set__,  # type: ignore[union-attr]
}
"""What a training loop asks of all parameters between a step and the next forward pass."""
_INSPECTIONS = frozenset({"__class__", "__dict__", "__deepcopy__", "__reduce_ex__"})
"""Copying, pickling and ``torch.jit.script`` read these first, and must get the parameter itself."""
_NUM_OWN_REFERENCES = 2
"""A parameter's tensor is held by its Python object and by its gradient accumulator."""
_lock = threading.RLock()
"""Held during a swap, because another thread of the script may use the parameter too."""
_swapped: dict[int, PendingParameter] = {}
"""By the ``id`` of the script's parameter."""


def count_aliases(tensor: torch.Tensor) -> int:
    """Return how many other tensors share a tensor's storage. A numpy array holds one."""
    storage = tensor.untyped_storage()
    return int(torch._C._storage_Use_Count(storage._cdata)) - 2  # the tensor and the storage's Python object


class PendingParameter:
    """One parameter in one step.

    Args:
        param: the script's parameter.
        wait: blocks until the new values are in the tensor that it gets; idempotent.
        on_bypass: called in backward if the parameter has entered the graph other than by a call from Python.

    Attributes:
        tensor: the object that holds the real tensor.
        was_awaited: a use has waited for the values.
    """

    def __init__(
        self,
        param: torch.nn.Parameter,
        *,
        wait: Callable[[PendingParameter], None],
        on_bypass: Callable[[PendingParameter], None],
    ) -> None:
        self.param = param
        self.tensor: torch.Tensor = param
        self.was_awaited = False
        self.on_bypass = on_bypass
        self._wait = wait

    def swap_in(self, *, has_values: bool) -> bool:
        """Put the stand-in into the parameter, if nothing else holds its tensor. ``has_values`` gives it the data."""
        if (
            type(self.param) is not torch.nn.Parameter
            or not self.param.requires_grad
            or torch.is_inference_mode_enabled()
        ):
            return False
        with torch.enable_grad(), torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            spare = _Link.apply(self.param, self, has_values)  # type: ignore[no-untyped-call]
        if self.param._use_count() != _NUM_OWN_REFERENCES:  # type: ignore[attr-defined]
            return False  # as in a scripted module
        spare.pending = self
        with _lock:
            _swapped[id(self.param)] = self
            self.tensor = spare
            try:
                _swap(self.param, spare)
            except RuntimeError:  # autocast's cache holds a weak reference
                self.tensor = _swapped.pop(id(self.param)).param
            return self.tensor is spare

    def swap_back(self) -> None:
        """Give the parameter its real tensor again. Idempotent."""
        with _lock:
            if self.tensor is not self.param:
                _swap(self.param, self.tensor)
                self.tensor = _swapped.pop(id(self.param)).param

    def has_leaked(self) -> bool:
        """Whether another tensor has taken the stand-in's storage, by ``x.data = p``, which torch does not report."""
        with _lock, torch._C.DisableTorchFunction():
            return self.tensor is not self.param and count_aliases(self.param) > 0

    def wait(self) -> torch.Tensor:
        """Return the real tensor, once it has the new values."""
        self._wait(self)
        self.was_awaited = True
        return self.tensor


def _swap(first: torch.Tensor, second: torch.Tensor) -> None:
    torch._C._swap_tensor_impl(first, second)
    first.__class__, second.__class__ = type(second), type(first)


def _pending_of(stand_in: torch.Tensor) -> PendingParameter | None:
    """Autograd may keep a stand-in after the swap back, in the spare object. None: another thread has swapped back."""
    with _lock:
        if type(stand_in) is not _StandIn:
            return None
        pending = _swapped.get(id(stand_in)) or object.__getattribute__(stand_in, "pending")
        return _swapped.get(id(pending.param), pending)


def _resolve(stand_in: torch.Tensor) -> torch.Tensor:
    if (pending := _pending_of(stand_in)) is None:
        return stand_in
    pending.wait()
    pending.swap_back()
    return pending.param


def _values_of(stand_in: torch.Tensor) -> torch.Tensor:
    pending = _pending_of(stand_in)
    return (stand_in if pending is None else pending.wait()).detach()


def patch_constructor() -> None:
    """Let ``nn.Parameter(p)`` accept a stand-in, which it would refuse by its type. Idempotent."""

    def wrap(original: Callable[..., Any]) -> Any:
        def new(cls: type, data: torch.Tensor | None = None, requires_grad: bool = True) -> Any:
            return original(cls, _resolve(data) if type(data) is _StandIn else data, requires_grad)

        return new

    patch(torch.nn.Parameter, "__new__", wrap)


class _StandIn(torch.nn.Parameter):
    """A parameter whose new values are in flight; ``--set comm.pipeline=off`` avoids it."""

    @classmethod
    @uncompiled
    def __torch_function__(
        cls, function: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if function in _NEED_NO_VALUES and (pending := _pending_of(args[0])) is not None:
            return function(pending.tensor, *args[1:])
        found: list[torch.Tensor] = []

        def resolve(stand_in: torch.Tensor) -> torch.Tensor:
            found.append(_resolve(stand_in))
            return found[-1]

        args, kwargs = tree_map_only(cls, resolve, (args, kwargs or {}))
        if found:
            return function(*args, **kwargs)
        with torch._C.DisableTorchFunctionSubclass():  # it is in a container that only the dispatcher opens
            return function(*args, **kwargs)

    @classmethod
    @uncompiled
    def __torch_dispatch__(  # type: ignore[override]
        cls, operation: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        # The caller still refers to the stand-in, so the swap back must wait.
        args, kwargs = tree_map_only(cls, _values_of, (args, kwargs or {}))
        return operation(*args, **kwargs)

    def __getattribute__(self, name: str) -> Any:
        return getattr(_resolve(self), name) if name in _INSPECTIONS else object.__getattribute__(self, name)


class _Link(torch.autograd.Function):
    """Makes a stand-in whose gradient goes to the parameter."""

    @staticmethod
    def forward(ctx: Any, param: torch.Tensor, pending: PendingParameter, has_values: bool) -> torch.Tensor:
        ctx.pending = pending
        ctx.set_materialize_grads(False)
        if has_values:
            return torch.Tensor._make_subclass(_StandIn, param.data)
        # On a device a fill would be one more kernel, and might run after the storage has been locked.
        element = param.new_full((), torch.nan) if param.is_cpu else param.new_empty(())
        made = torch.Tensor._make_subclass(_StandIn, element.expand(param.shape).data)
        torch._C._set_throw_on_mutable_data_ptr(made)
        return made

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        pending = ctx.pending
        pending.on_bypass(pending)
        pending.wait()
        pending.swap_back()  # the parameter's hooks expect the script's own object
        return gradient, None, None
