"""Reports ``x.data = y`` to tensor subclasses. torch tells at most that of x, and takes the memory of y as it is."""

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
    """Call ``prepare(tensor)`` before an assignment with a tensor of this class on either side. Idempotent.

    It puts the right values into the tensor's memory, and returns a plain tensor on that memory if there is one.
    """
    with _lock:
        if not _watchers:
            _library.impl(_OPERATION, uncompiled(_check), _KEY.name, with_keyset=True)  # type: ignore[no-untyped-call]
        _watchers[kind] = prepare


def _check(keys: Any, target: torch.Tensor, source: torch.Tensor) -> Any:
    with torch._C.DisableTorchFunction():
        if target is not source:  # ``Module.to`` assigns a gradient that need not move to itself
            _prepare(target)
            if (plain := _prepare(source)) is not None:
                return _OPERATION(target, plain)  # some devices refuse any subclass
        return _OPERATION.redispatch(keys.remove(_KEY), target, source)


def _prepare(tensor: torch.Tensor) -> torch.Tensor | None:
    prepare = _watchers.get(type(tensor))
    return None if prepare is None else prepare(tensor)
