"""Modules that were released in this package and live elsewhere now can still be imported by their old paths."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

__all__ = ["keep_old_paths"]

_HOMES = {
    "transport": "actor backoff bell device_memory letters link network pieces requests shared_memory survey tags"
    " timeline world",
    "exchange": "ring sums",
}
_MOVED = {f"hpcps.comm.{name}": f"hpcps.{home}.{name}" for home, names in _HOMES.items() for name in names.split()}


class _Redirect(MetaPathFinder, Loader):
    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in _MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(_MOVED[module.__name__])


def keep_old_paths() -> None:
    """Resolve the old paths from now on; a module is still loaded only when it is imported."""
    sys.meta_path.append(_Redirect())
