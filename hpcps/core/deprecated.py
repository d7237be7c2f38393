"""Keeps the import paths of earlier releases working, with a ``DeprecationWarning``.

Each line of ``deprecated.txt`` holds an old and a new path below ``hpcps``: two modules, two ``module:name`` pairs,
two ``module:Class.member`` pairs, or two ``module:function(keyword)`` pairs. Old members and keywords are restored when
the module of the old path is imported.
"""

from __future__ import annotations

import functools
import importlib
import importlib.machinery
import os
import sys
import warnings
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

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


def _restore(module: ModuleType) -> None:
    """Give a module its old names, and its classes and functions their old members and keywords."""
    vars(module).setdefault("__getattr__", functools.partial(look_up, module.__name__))
    prefix = f"{module.__name__}:"
    for old in (each for each in old_paths() if each.startswith(prefix)):
        home, _, new = old_paths()[old].partition(":")
        name, _, keyword = new.removesuffix(")").partition("(")
        if keyword:
            owner, function = _locate(importlib.import_module(home), name)
            old_keyword = old.removesuffix(")").partition("(")[2]
            setattr(owner, function, _accepting(getattr(owner, function), old=old_keyword, new=keyword))
        elif "." in name:
            owner, _, member = name.partition(".")
            setattr(getattr(importlib.import_module(home), owner), old.rpartition(".")[2], _alias(member))


def _locate(root: object, path: str) -> tuple[Any, str]:
    *parents, name = path.split(".")
    return functools.reduce(getattr, parents, root), name


def _alias(path: str) -> property:
    return property(lambda self: getattr(*_locate(self, path)), lambda self, to: setattr(*_locate(self, path), to))


def _accepting(function: Any, *, old: str, new: str) -> Any:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if old in kwargs and new not in kwargs:
            warnings.warn(f"{function.__qualname__}({old}=) is deprecated; use {new}", DeprecationWarning, stacklevel=2)
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    return call


class _SourceLoader(importlib.machinery.SourceFileLoader):
    """Loads a module that still exists, and lets it forward the names that have left it."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _restore(module)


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
        _restore(module)


def install() -> None:
    """Resolve the old paths from now on. A module is still loaded only when it is used."""
    sys.meta_path.insert(0, _Finder())
