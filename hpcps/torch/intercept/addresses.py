"""Notes the memory whose address the script has learned, and which it can therefore read without calling torch."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import sys
from collections.abc import Callable
from importlib.machinery import ExtensionFileLoader, ModuleSpec
from pathlib import Path
from typing import Any

import torch

from hpcps.core.patching import patch
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.patches import watch_arrays
from hpcps.torch.intercept.sites import is_own_call

__all__ = ["address_of", "is_exposed", "mark_exposed", "watch_addresses", "watch_captures", "watch_extensions"]

address_of = torch.Tensor.data_ptr
"""Without the cost of the patch, for loops over all parameters."""
_MARK = "_hpcps_is_exposed"
_GRAPHS = {"torch.cuda.graphs": "CUDAGraph", "torch.xpu.graphs": "XPUGraph", "torch.accelerator.graphs": "Graph"}


def mark_exposed(owner: torch.Tensor | torch.UntypedStorage) -> None:
    """Note that the address of this memory is known. The mark lasts as long as the storage."""
    with torch._C.DisableTorchFunction(), contextlib.suppress(RuntimeError):  # a subclass may have no storage
        setattr(owner.untyped_storage() if isinstance(owner, torch.Tensor) else owner, _MARK, True)


def is_exposed(tensor: torch.Tensor) -> bool:
    """Return whether the storage of a tensor has been marked, through whichever view."""
    return hasattr(tensor.untyped_storage(), _MARK)


def watch_addresses() -> None:
    """From now on, mark all memory whose address the script asks for, or gets with a numpy array. Idempotent."""

    def watched(original: Callable[..., int]) -> Callable[..., int]:
        @functools.wraps(original)
        def data_ptr(owner: Any) -> int:
            address = original(owner)
            if not is_own_call(or_from=torch.serialization):  # torch.save keeps no address
                mark_exposed(owner)
            return address

        return uncompiled(data_ptr)

    patch(torch.Tensor, "data_ptr", watched)
    patch(torch.Tensor, "const_data_ptr", watched)
    patch(torch.UntypedStorage, "data_ptr", watched)
    watch_arrays(mark_exposed)


def watch_captures(watcher: Callable[[], None]) -> None:
    """Call a function before the capture of each device graph, whose kernels keep addresses. The first call counts."""

    def watched(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def capture_begin(*args: Any, **kwargs: Any) -> None:
            watcher()
            original(*args, **kwargs)

        return capture_begin

    for module, kind in _GRAPHS.items():
        if module in sys.modules:
            patch(getattr(sys.modules[module], kind), "capture_begin", watched)


def watch_extensions(watcher: Callable[[str], None]) -> None:
    """Call a function with the path of each library, loaded now or imported later, that takes tensors from Python.

    Such a library bypasses torch's dispatcher, and ``data_ptr<T>()`` leaves no trace. The first watcher gets imports.
    """

    def watched(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def create_module(loader: ExtensionFileLoader, spec: ModuleSpec) -> Any:
            module = original(loader, spec)
            if _unwraps_tensors(loader.path):
                watcher(loader.path)
            return module

        return create_module

    patch(ExtensionFileLoader, "create_module", watched)
    mappings = (line.split(maxsplit=5) for line in os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines())
    paths = {fields[-1] for fields in mappings if "x" in fields[1] and fields[-1].startswith("/")}
    for path in filter(_unwraps_tensors, sorted(paths)):
        watcher(path)


def _unwraps_tensors(path: str) -> bool:
    """Return whether a loaded library outside torch is linked with torch's Python bindings."""
    found = Path(path).resolve()
    # Some distributions install the bindings outside the package.
    if found.name.startswith("libtorch_python.") or found.is_relative_to(Path(torch._C.__file__).resolve().parent):
        return False
    try:
        return hasattr(ctypes.CDLL(path, mode=os.RTLD_NOLOAD), "THPVariableClass")
    except OSError:  # no library, such as the interpreter
        return False
