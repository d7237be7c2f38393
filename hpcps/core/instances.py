"""Finds objects of this process by their type."""

from __future__ import annotations

import gc
import itertools
from collections.abc import Iterable
from typing import Any

__all__ = ["instances", "subclasses"]


def instances(kinds: Iterable[object]) -> list[Any]:
    """Return all objects of exactly these types that are not frozen. Unlike isinstance, this loads no lazy proxy.

    Another thread might be building a tuple, which fails while the list of all objects refers to it. The three lazy
    steps therefore run in one call without bytecode, during which no other thread runs.
    """
    objects: list[Any] = []
    found: list[Any] = []
    collect = map(objects.extend, itertools.starmap(gc.get_objects, [()]))
    is_wanted = map(set(map(id, kinds)).__contains__, map(id, map(type, objects)))
    select = map(found.append, itertools.compress(objects, is_wanted))
    release = itertools.starmap(objects.clear, [()])
    list(itertools.chain(collect, select, release))
    return found


def subclasses(bases: Iterable[type]) -> set[type]:
    """Return some classes and all that derive from them."""
    kinds: set[type] = set()
    unvisited = list(bases)
    while unvisited:
        kinds.add(kind := unvisited.pop())
        unvisited += set(type.__subclasses__(kind)) - kinds
    return kinds
