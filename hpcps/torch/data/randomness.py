"""Observes the random number generators of a dataset's own, and shields them from reads that only compare it."""

from __future__ import annotations

import copy
import gc
import hashlib
import os
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch

from hpcps.torch.state.stateful import read_state, write_state

__all__ = ["OwnGenerators", "digest_state", "scratch_copy"]

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_GLOBAL = (vars(random)["_inst"], vars(np.random.mtrand)["_rand"], torch.default_generator)
_LEAVES = (str, bytes, int, float, torch.Tensor, np.ndarray, ModuleType)
_MAX_OBJECTS = 4096
_MAX_ITEMS = 256
"""A larger container holds data, and is not searched."""
_MAX_GENERATORS = 32
_MAX_COPIED_ITEMS = 64


class OwnGenerators:
    """The generators that a dataset or its code refers to, apart from the global ones."""

    def __init__(self, dataset: object) -> None:
        self._states = {each: read_state(each) for each in _reachable(dataset, _LEAVES)}
        self._initial = {each: digest_state(state) for each, state in self._states.items()}
        self._entropy = ""

    def add_from(self, iterator: object) -> None:
        """Add the generators that an iterator has made."""
        for each in _reachable(iterator, (*_LEAVES, type, FunctionType)):
            self._initial.setdefault(each, "")

    @contextmanager
    def watching_calls(self) -> Iterator[None]:
        """Notice generators that are made and dropped, such as one for each sample. This slows Python down."""

        def on_event(frame: object, event: str, function: Any) -> None:
            if event == "c_call" and function is os.urandom:
                self._entropy = os.urandom(8).hex()
            elif event == "c_call" and _is_own(function.__self__) and len(self._initial) < _MAX_GENERATORS:
                self._initial.setdefault(function.__self__, "")

        if is_free := sys.getprofile() is None:
            sys.setprofile(on_event)
        try:
            yield
        finally:
            if is_free:
                sys.setprofile(None)

    def digest(self) -> str:
        """Hash the states of those that have been used; empty if none has."""
        used = [now for each, old in self._initial.items() if (now := digest_state(read_state(each))) != old]
        return self._entropy or (digest_state(sorted(used)) if used else "")

    def rewind(self) -> None:
        """Undo all draws."""
        for each, state in self._states.items():
            if digest_state(read_state(each)) != self._initial[each]:
                write_state(each, state)


def digest_state(state: Any) -> str:
    """Hash the state of one or more generators."""
    if isinstance(state, torch.Tensor | np.ndarray):
        return hashlib.sha256(np.asarray(state).tobytes()).hexdigest()[:16]
    if isinstance(state, dict | list | tuple) and len(state) < _MAX_ITEMS:
        state = list(map(digest_state, state.values() if isinstance(state, dict) else state))
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def scratch_copy(value: Any, depth: int = 4) -> Any:
    """Copy a dataset without its data, so that reading leaves its counters, generators and unopened files alone."""
    kind: Any = type(value)
    if kind in _GENERATORS:
        return copy.deepcopy(value)
    if kind in (list, set, dict) and depth:
        if len(value) > _MAX_COPIED_ITEMS or kind is set:
            return value.copy()
        if kind is dict:
            return {key: scratch_copy(each, depth - 1) for key, each in value.items()}
        return [scratch_copy(each, depth - 1) for each in value]
    is_plain = kind.__new__ is object.__new__ and hasattr(value, "__dict__") and not getattr(kind, "__slots__", ())
    if not (depth and is_plain and (hasattr(kind, "__getitem__") or hasattr(kind, "__iter__") or callable(value))):
        return value
    if hasattr(kind, "__del__"):  # it must not close what it shares with the original
        kind = type(kind.__name__, (kind,), {"__del__": lambda self: None})
    scratch = object.__new__(kind)
    vars(scratch).update({name: scratch_copy(each, depth - 1) for name, each in vars(value).items()})
    return scratch


def _is_own(value: object) -> bool:
    return type(value) in _GENERATORS and value not in _GLOBAL


def _reachable(root: object, leaves: tuple[type, ...]) -> list[Any]:
    """Search the objects nearest to a root."""
    found: list[Any] = [root]
    seen = {id(root)}
    for value in found:
        if len(found) > _MAX_OBJECTS:
            break
        is_data = type(value) in (list, tuple, dict, set) and len(value) > _MAX_ITEMS
        for each in () if is_data else gc.get_referents(value)[: 2 * _MAX_ITEMS]:
            if not issubclass(type(each), leaves) and id(each) not in seen:
                seen.add(id(each))
                found.append(each)
    return list(filter(_is_own, found))[:_MAX_GENERATORS]
