"""Finds which attributes of some objects have changed. A large model has many, so the loops over them are in C."""

from __future__ import annotations

import bisect
import operator
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, compress, count
from types import FunctionType, MethodType
from typing import Any

import torch

__all__ = ["Attributes"]

_TABLES = ("_parameters", "_buffers", "_forward_hooks", "_forward_pre_hooks")


class Attributes:
    """The attributes, parameters and buffers of some objects, as they are now. It keeps their values alive.

    Attributes:
        tensors: those that are tensors, with their names.
        code: the objects' classes, and the functions among their attributes and hooks.
    """

    def __init__(self, owners: Sequence[Any]) -> None:
        # Most modules are torch's layers and containers, whose code changes only their parameters and buffers.
        own_kinds = {kind for kind in set(map(type, owners)) if not kind.__module__.startswith("torch.nn.")}
        self._owners = [each for each in owners if type(each) in own_kinds]
        self._tables: list[dict[str, Any]] = list(map(vars, self._owners))
        for owner in owners:
            for table in map(vars(owner).get, _TABLES):
                if isinstance(table, dict) and table:
                    self._owners.append(owner)
                    self._tables.append(table)
        self._starts = self._read_starts()
        self._values = list(self._read_values())
        kinds = list(map(type, self._values))
        self.code = [*own_kinds, *compress(self._values, map({FunctionType, MethodType}.__contains__, kinds))]
        wanted = {list, deque, *(each for each in set(kinds) if issubclass(each, torch.Tensor))}
        places = list(compress(count(), map(wanted.__contains__, kinds)))
        self._lengths = {at: len(self._values[at]) for at in places if kinds[at] in (list, deque)}
        self.tensors = [(self._name(at), self._values[at]) for at in places if at not in self._lengths]

    def changed(self) -> list[tuple[str, Any]]:
        """Return the tensors and numbers that are new or replaced, and the lists of another length, by name."""
        found = []
        grown = [at for at, length in self._lengths.items() if len(self._values[at]) != length]
        if self._read_starts() == self._starts:
            replaced = compress(count(), map(operator.is_not, self._values, self._read_values()))
            indices = {self._table_of(at) for at in (*replaced, *grown)}
        else:
            indices = set(range(len(self._tables)))
        grown_ids = {id(self._values[at]) for at in grown}
        for index in indices:
            before = iter(self._values[self._starts[index] : self._starts[index + 1]])
            for key, value in list(self._tables[index].items()):
                if _differs(next(before, None), value) or id(value) in grown_ids:
                    found.append((f"{type(self._owners[index]).__name__}.{key}", value))
        return found

    def _read_starts(self) -> list[int]:
        return list(accumulate(map(len, self._tables), initial=0))

    def _read_values(self) -> Iterator[Any]:
        return chain.from_iterable(map(dict.values, self._tables))

    def _table_of(self, place: int) -> int:
        return bisect.bisect_right(self._starts, place) - 1

    def _name(self, place: int) -> str:
        index = self._table_of(place)
        return f"{type(self._owners[index]).__name__}.{list(self._tables[index])[place - self._starts[index]]}"


def _differs(old: Any, new: Any) -> bool:
    kind = type(new)
    if kind in (int, float):
        return old is not new and (type(old) is not kind or old != new)
    if kind in (list, deque):
        return type(old) is not kind or len(old) != len(new)
    return old is not new and issubclass(kind, torch.Tensor)
