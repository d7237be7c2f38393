"""Lets a parameter wait for its new values at its first use, whoever uses it.

While the values are in flight, the script's parameter object holds a stand-in on the same memory, and a spare object
holds the real tensor. They are swapped as by ``torch.utils.swap_tensors``, so identity, attributes and hooks stay.

    a call from Python      waits, swaps back, and runs as it would have
    an operator from C++    (TorchScript, ``x.data = p``) waits, and runs on the real tensor
    torch's other C++ code  (``to_dlpack``, a custom autograd function) waits when it asks for the tensor's size

The caller must not swap a parameter whose memory can be reached in another way, such as by a view or an extension.
"""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

from hpcps.core.patching import patch
from hpcps.torch.intercept.addresses import mark_exposed
from hpcps.torch.intercept.assignments import watch_assignments
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["PendingParameter", "count_aliases", "watch_aliasing"]

_ATTRIBUTES = ("grad", "requires_grad", "dtype", "device", "shape")
_NEED_NO_VALUES = {
    *(getattr(torch.Tensor, name).__get__ for name in _ATTRIBUTES),
    torch.Tensor.grad.__set__,  # type: ignore[union-attr]
}
"""What a training loop asks of all parameters between a step and the next forward pass."""
_INSPECTIONS = frozenset({"__class__", "__dict__", "__deepcopy__", "__reduce_ex__"})
"""Copying, pickling and ``torch.jit.script`` read these first, and must get the parameter itself."""
_LAYOUT_QUERIES = frozenset(
    f"aten::{prefix}{name}"
    for prefix in ("", "sym_")
    for name in ("size", "stride", "numel", "storage_offset", "is_contiguous")
) | {"aten::dim", "aten::is_strides_like_format", "aten::is_non_overlapping_and_dense"}
"""What C++ asks of a tensor with a custom layout, before it can use the memory."""
_NUM_OWN_REFERENCES = 2
"""A parameter's tensor is held by its Python object and by its gradient accumulator."""
_lock = threading.RLock()
"""Held during a swap, because another thread of the script may use the parameter too."""
_swapped: dict[int, PendingParameter] = {}
"""By the ``id`` of the script's parameter."""


def count_aliases(tensor: torch.Tensor) -> int:
    """Return how many other tensors and Python references hold a tensor's storage. A numpy array has one tensor."""
    return _count_holders(tensor) - _num_own_holders()


def _count_holders(tensor: torch.Tensor) -> int:
    storage = tensor.untyped_storage()
    return int(torch._C._storage_Use_Count(storage._cdata)) + sys.getrefcount(storage)


@functools.cache
def _num_own_holders() -> int:
    return _count_holders(torch.empty(1, device="cpu"))


class PendingParameter:
    """One parameter in one step.

    Args:
        param: the script's parameter.
        wait: blocks until the new values are in the tensor that it gets; idempotent.

    Attributes:
        tensor: the object that holds the real tensor.
    """

    def __init__(self, param: torch.nn.Parameter, *, wait: Callable[[PendingParameter], None]) -> None:
        self.param = param
        self.tensor: torch.Tensor = param
        self._wait = wait
        self._spare: torch.Tensor | None = None
        """Outlives the swap back, which may happen while C++ is inside a method of the stand-in."""

    def swap_in(self) -> bool:
        """Put the stand-in into the parameter, if nothing else holds its tensor."""
        if (
            type(self.param) is not torch.nn.Parameter
            or not self.param.requires_grad
            or torch.is_inference_mode_enabled()
        ):
            return False
        with torch.enable_grad(), torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
            spare = _Link.apply(self.param, self)  # type: ignore[no-untyped-call]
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
                return False
            self._spare = spare
            return True

    def swap_back(self) -> None:
        """Give the parameter its real tensor again. Idempotent."""
        with _lock:
            if self.tensor is not self.param:
                _swap(self.param, self.tensor)
                self.tensor = _swapped.pop(id(self.param)).param

    def close(self) -> None:
        """Swap back and drop the stand-in."""
        self.swap_back()
        self._spare = None

    def wait(self) -> torch.Tensor:
        """Return the real tensor, once it has the new values."""
        self._wait(self)
        return self.tensor


def _swap(first: torch.Tensor, second: torch.Tensor) -> None:
    torch._C._swap_tensor_impl(first, second)
    first.__class__, second.__class__ = type(second), type(first)


def _pending_of(stand_in: torch.Tensor) -> PendingParameter | None:
    """Autograd may keep a stand-in after the swap back, in the spare object.

    Returns: None while the stand-in is being made, or if another thread has swapped back.
    """
    with _lock:
        if type(stand_in) is not _StandIn:
            return None
        pending = _swapped.get(id(stand_in)) or object.__getattribute__(stand_in, "pending")
        return None if pending is None else _swapped.get(id(pending.param), pending)


def _resolve(stand_in: torch.Tensor) -> torch.Tensor:
    if (pending := _pending_of(stand_in)) is None:
        return stand_in
    pending.wait()
    pending.swap_back()
    return pending.param


def _values_of(stand_in: torch.Tensor) -> torch.Tensor:
    pending = _pending_of(stand_in)
    return (stand_in if pending is None else pending.wait()).detach()


def _answer_query(operation: Any, stand_in: torch.Tensor) -> int | None:
    """Wait, and give C++ the stand-in's own layout, for which None stands."""
    if (pending := _pending_of(stand_in)) is not None:
        stand_in = pending.wait()
    if type(stand_in) is not _StandIn:  # else it is still being made
        mark_exposed(stand_in)  # a kernel may keep the pointer
    with torch._C.DisableTorchFunction():
        return len(torch.Tensor.stride(stand_in)) if operation is torch.ops.aten.dim.default else None


def watch_aliasing() -> None:
    """Let ``nn.Parameter(p)`` and ``x.data = p`` wait, which torch does not report to the class of p. Idempotent."""

    def wrap(original: Callable[..., Any]) -> Any:
        def new(cls: type, data: torch.Tensor | None = None, requires_grad: bool = True) -> Any:
            return original(cls, _resolve(data) if type(data) is _StandIn else data, requires_grad)

        return new

    patch(torch.nn.Parameter, "__new__", wrap)
    watch_assignments(_StandIn, _wait_for)


def _wait_for(stand_in: torch.Tensor) -> torch.Tensor | None:
    pending = _pending_of(stand_in)
    return None if pending is None else pending.wait()


class _StandIn(torch.nn.Parameter):
    """A parameter whose new values are in flight; ``--set comm.pipeline=off`` avoids it."""

    pending: PendingParameter | None = None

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
        if operation._schema.name in _LAYOUT_QUERIES:
            return _answer_query(operation, args[0])
        args, kwargs = tree_map_only(cls, _values_of, (args, kwargs or {}))
        return operation(*args, **kwargs)

    def __getattribute__(self, name: str) -> Any:
        return object.__getattribute__(_resolve(self) if name in _INSPECTIONS else self, name)


class _Link(torch.autograd.Function):
    """Makes a stand-in whose gradient goes to the parameter."""

    @staticmethod
    def forward(ctx: Any, param: torch.Tensor, pending: PendingParameter) -> torch.Tensor:
        ctx.pending = pending
        ctx.set_materialize_grads(False)
        return torch.Tensor._make_subclass(_StandIn, param.data, dispatch_sizes_strides_policy="sizes")  # type: ignore[call-arg]

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None]:
        pending = ctx.pending
        pending.wait()
        pending.swap_back()  # the parameter's hooks expect the script's own object
        return gradient, None
