"""Reads the counters that a script's functions keep outside their objects: in globals, closures and classes."""

from __future__ import annotations

import contextlib
import dis
import functools
import inspect
import itertools
from collections import deque
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from hpcps.torch.intercept.sites import is_script_file

__all__ = ["read_counters", "variables_of"]

_MAX_MEMBERS = 256
"""A larger container holds data, and only its length is read."""
_NUM_CACHED = 1024


def read_counters(roots: Iterable[Any]) -> dict[tuple[int, str], str]:
    """Return the numbers and lengths that the script's code among some classes and functions refers to.

    The functions that it refers to are followed. A key is the identity of a function or class, and a name.
    """
    found = {}
    seen = set()
    unvisited = list(roots)
    while unvisited:
        owner = unvisited.pop()
        if type(owner) is MethodType:
            owner = owner.__func__
        if id(owner) in seen:
            continue
        seen.add(id(owner))
        variables: dict[str, Any] = {}
        if type(owner) is FunctionType and _is_of_script(owner):
            variables = variables_of(inspect.unwrap(owner))
        elif issubclass(type(owner), type):
            for kind in _script_classes(owner):
                variables |= {f"{kind.__name__}.{key}": each for key, each in vars(kind).copy().items()}
        unvisited += variables.values()
        for name, value in variables.items():
            found.update({(id(owner), place): text for place, text in _counters(name, value, has_members=True)})
    return found


def variables_of(function: FunctionType) -> dict[str, Any]:
    """Return the globals that a function uses, and its closure."""
    found = {name: function.__globals__.get(name) for name in _global_names(function.__code__)}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it is not assigned yet
            found[name] = cell.cell_contents
    return found


def _counters(name: str, value: Any, *, has_members: bool) -> Iterator[tuple[str, str]]:
    """As text, because NaN is unequal to itself."""
    kind = type(value)
    if kind in (int, float, bool, itertools.count):
        yield name, repr(value)
    elif issubclass(kind, list | deque | dict | set):
        yield name, str(len(value))
    for key, member in _members(value) if has_members else ():
        yield from _counters(name + key, member, has_members=False)


def _members(value: Any) -> list[tuple[str, Any]]:
    kind = type(value)
    if issubclass(kind, list | dict) and len(value) <= _MAX_MEMBERS:
        pairs = list(dict.items(value) if issubclass(kind, dict) else enumerate(value))
        return [(f"[{key!r}]", each) for key, each in pairs if type(key) in (int, str)]
    if not issubclass(kind, type | ModuleType | torch.nn.Module | torch.Tensor):
        with contextlib.suppress(AttributeError, TypeError):  # it has no attributes, or is a proxy
            return [(f".{key}", each) for key, each in list(object.__getattribute__(value, "__dict__").items())]
    return []


def _is_of_script(value: object) -> bool:
    inner = inspect.unwrap(value) if type(value) is FunctionType else None
    return type(inner) is FunctionType and is_script_file(inner.__code__.co_filename)


@functools.lru_cache(_NUM_CACHED)
def _script_classes(kind: type) -> list[type]:
    return [each for each in kind.__mro__ if any(map(_is_of_script, list(vars(each).values())))]


@functools.lru_cache(_NUM_CACHED)
def _global_names(code: CodeType) -> set[str]:
    names = {each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")}
    return names.union(*(_global_names(each) for each in code.co_consts if isinstance(each, CodeType)))
