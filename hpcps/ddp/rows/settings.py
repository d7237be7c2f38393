"""A module's *settings*: the plain values, besides its arguments, by which a script switches what it computes.

A test of a module holds only for the settings that it has seen. They are read in every served call, so tensors with
several elements and large containers are left out.
"""

from __future__ import annotations

import dis
import enum
import functools
import inspect
import logging
from collections import deque
from itertools import filterfalse
from types import FunctionType, MethodType, ModuleType
from typing import Any, TypeAlias

import numpy as np
import torch

__all__ = ["OF_TORCH", "Settings", "changes", "settings_of", "variables_of"]

Settings: TypeAlias = dict[tuple[Any, ...], object]
"""By the path of a layer and the names that lead from it to the value."""

OF_TORCH = {*vars(torch.nn.Module()), "forward"}
"""The attributes that every module has. ``forward`` is a stand-in of hpcps in some passes."""

_HOOKS = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
_PLAIN = (int, float, str, type(None), enum.Enum, np.generic)
_OPAQUE = (torch.nn.Module, torch.Tensor, logging.Logger, ModuleType)
_MAX_KEY = 4
"""A layer, its attribute, and two more names, as in ``block.config.loss.weight``."""
_MAX_ITEMS = 256


def settings_of(module: torch.nn.Module) -> Settings:
    """Return the classes, hooks, attributes, one-element buffers and global variables of a module's layers."""
    found: Settings = {}
    seen: set[int] = set()

    def add(key: tuple[Any, ...], value: Any) -> None:
        if isinstance(value, _PLAIN):
            found[key] = value
        elif type(value) is torch.Tensor and value.numel() == 1 and not (value.requires_grad or value.is_meta):
            found[key] = value.item()
        else:
            # A length is no number of the model: a cache may grow in any micro-batch.
            base = _container(type(value))  # type: ignore[arg-type]
            found[key] = (base.__len__(value),) if base else _label(value)
            if len(key) < _MAX_KEY and id(value) not in seen:
                seen.add(id(value))
                for name, each in _items(value):
                    add((*key, name), each)

    methods: dict[Any, str] = {}
    for path, layer in module.named_modules():
        kind, attributes = type(layer), vars(layer)
        if kind not in methods:
            methods[kind] = _label(_forward_of(kind))
            for scope, name in variables_of(kind):  # type: ignore[arg-type]
                add((kind.__name__, name), scope.get(name))
        found[path,] = kind, _label(inspect.unwrap(layer.forward)) if "forward" in attributes else methods[kind]
        for name in filterfalse(OF_TORCH.__contains__, attributes):
            add((path, name), attributes[name])
        if not isinstance(layer, torch.nn.modules.batchnorm._BatchNorm):  # which counts its batches
            for name, value in layer._buffers.items():
                add((path, name), value)
        # Hooks count by their code: transformers registers the same one again when checkpointing is turned back on.
        for name in filter(attributes.get, _HOOKS):
            if layer is not module:  # its own are outside its method
                found[path, name] = tuple(sorted(set(map(_label, attributes[name].values()))))
        for name, param in layer._parameters.items():
            if param is not None and param._backward_hooks:
                found[path, name] = "hooked"
    return found


def changes(before: Settings, after: Settings) -> dict[str, object]:
    """Return the new values of the settings that differ, by their dotted names."""
    keys = {key for key, _ in before.items() ^ after.items()}
    return dict(sorted({".".join(map(str, key)).lstrip("."): after.get(key) for key in keys}.items()))


def _label(value: object) -> str:
    """Describe what is not plain, in the same way on all workers."""
    function = value.__func__ if isinstance(value, MethodType) else value
    if isinstance(function, FunctionType):
        return f"{function.__qualname__}:{function.__code__.co_firstlineno}"
    return value.__name__ if isinstance(value, type) else type(value).__name__


def _items(value: Any) -> list[tuple[Any, Any]]:
    """Return a copy, because another thread may change an object that a module refers to."""
    base = _container(type(value))  # type: ignore[arg-type]
    if base in (list, tuple, deque):
        return list(enumerate(tuple(base.__iter__(value)))) if base.__len__(value) <= _MAX_ITEMS else []
    if base is not dict:
        is_opaque = isinstance(value, _OPAQUE) or callable(value) or type(value).__module__.startswith("torch.")
        value = {} if is_opaque else getattr(value, "__dict__", {})
    items = list(dict.items(value)) if dict.__len__(value) <= _MAX_ITEMS else []
    return [each for each in items if isinstance(each[0], _PLAIN)]


@functools.lru_cache(maxsize=1024)
def _container(kind: Any) -> Any:
    """Return the built-in container of which a class is one, or None. The methods of a subclass may raise."""
    return next((each for each in (list, tuple, deque, dict, set) if issubclass(kind, each)), None)


def _forward_of(kind: Any) -> Any:
    """That of a TorchScript module is a descriptor that raises without an instance."""
    return inspect.unwrap(next(vars(each)["forward"] for each in kind.__mro__ if "forward" in vars(each)))


@functools.lru_cache(maxsize=1024)
def variables_of(kind: Any) -> list[tuple[dict[str, Any], str]]:
    """Return the scope and name of each global variable that the ``forward`` method of a class names."""
    forward = _forward_of(kind)
    code = dis.get_instructions(forward) if isinstance(forward, FunctionType) else []
    names = {each.argval for each in code if each.opname == "LOAD_GLOBAL" and each.argval in forward.__globals__}
    return [(forward.__globals__, name) for name in sorted(names)]
