"""Keeps the import paths of earlier releases working, with a ``DeprecationWarning``.

Each line of ``deprecated.txt`` holds an old and a new path below ``hpcps``: two modules, two ``module:name`` pairs,
or two ``module:Class.member`` pairs. A class regains its old members when its old module is imported.
"""

from __future__ import annotations

import functools
import importlib
import importlib.machinery
import operator
import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from types import ModuleType

__all__ = ["install", "look_up", "old_paths"]


@functools.cache
def old_paths() -> Mapping[str, str]:
    """The current path of each module and name that has moved."""
    with open(os.path.join(os.path.dirname(__file__), "deprecated.txt"), encoding="utf-8") as file:
        return {f"hpcps.{old}": f"hpcps.{new}" for old, new in map(str.split, file)}


def look_up(module: str, name: str) -> object:
    """The module-level ``__getattr__`` of a module that has moved or has lost names."""
    paths = old_paths()
    path = paths.get(f"{module}:{name}")
    if path is None and f"{module}.{name}" in paths:
        return importlib.import_module(f"{module}.{name}")
    if path is None and module in paths and (name == "__all__" or not name.startswith("__")):
        path = f"{paths[module]}:{name}"
    if path is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    home, _, new_name = path.partition(":")
    value = getattr(importlib.import_module(home), new_name)
    warnings.warn(f"{module}.{name} is deprecated; use {home}.{new_name}", DeprecationWarning, stacklevel=2)
    return value


class _SourceLoader(importlib.machinery.SourceFileLoader):
    """Loads a module that still exists, and lets it forward the names that have left it."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).setdefault("__getattr__", functools.partial(look_up, module.__name__))


class _Finder:
    """Finds the modules of ``old_paths``, and is the loader of those that have moved."""

    def __init__(self) -> None:
        self._modules = {path.partition(":")[0] for path in old_paths()}

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in self._modules:
            return None
        if name in old_paths():
            is_package = any(other.startswith(f"{name}.") for other in self._modules)
            return importlib.machinery.ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        if spec is not None and isinstance(spec.loader, importlib.machinery.SourceFileLoader):
            spec.loader = _SourceLoader(name, spec.loader.path)
        return spec

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = functools.partial(look_up, module.__name__)
        for old, new in old_paths().items():
            if old.startswith(f"{module.__name__}:") and "." in old.partition(":")[2]:
                home, _, name = new.partition(":")
                owner, _, member = name.partition(".")
                alias = property(operator.attrgetter(member))
                setattr(getattr(importlib.import_module(home), owner), old.rpartition(".")[2], alias)


def install() -> None:
    """Resolve the old paths from now on. A module is still loaded only when it is used."""
    sys.meta_path.insert(0, _Finder())
