"""Reports ``x.data = y`` to the class of y. torch does not, and takes the memory of y as it is."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch

from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["watch_assignments"]

_KEY = torch._C.DispatchKey.PythonTLSSnapshot
"""Plain tensors lack this dispatch key, so they never reach the kernel."""
_OPERATION = torch.ops.aten._has_compatible_shallow_copy_type.default
"""The one operator that the assignment calls."""
_library = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]
_watchers: dict[type, Callable[[Any], torch.Tensor | None]] = {}
_lock = threading.Lock()


def watch_assignments(kind: type, prepare: Callable[[Any], torch.Tensor | None]) -> None:
    """Call ``prepare(tensor)`` before a tensor of this class is assigned. Idempotent.

    It runs without ``__torch_function__``, gives the tensor memory with the right values, and returns a plain tensor
    on that memory if there is one.
    """
    if kind in _watchers:
        return
    with _lock:
        if not _watchers:
            _library.impl(_OPERATION, uncompiled(_check), _KEY.name, with_keyset=True)  # type: ignore[no-untyped-call]
        _watchers[kind] = prepare


def _check(keys: Any, target: torch.Tensor, source: torch.Tensor) -> Any:
    """Return whether the two tensors have compatible types. Some devices refuse any subclass."""
    if type(target) in _watchers:  # a script's assignment to these classes ends in their own handlers
        return True
    prepare = _watchers.get(type(source))
    with torch._C.DisableTorchFunction():
        if prepare is not None and (plain := prepare(source)) is not None:
            return _OPERATION(target, plain)
        return _OPERATION.redispatch(keys.remove(_KEY), target, source)
