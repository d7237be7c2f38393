"""Finds out whether a loader's ``collate_fn`` combines samples, so that an uneven split would change their values.

A child process collates a few samples, and then all but one of them, for each one. Most of these *parts* are padded
like the whole, so each of their rows must be one of its rows, in any order. Offsets and indices follow the layout, so
a field without a row per sample is compared only by its fractional values.
"""

from __future__ import annotations

import copy
import enum
import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from multiprocessing.managers import BaseProxy
from multiprocessing.sharedctypes import SynchronizedBase
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.ddp.checks.python_state import variables_of
from hpcps.ddp.data.datasets import in_child, random_digest

__all__ = ["Collation", "check_collation"]

_Path: TypeAlias = tuple[object, ...]
_Fields: TypeAlias = dict[_Path, torch.Tensor]
_NUM_SAMPLES = 6
_NUM_COLUMNS = 4096
_MAX_DEPTH = 5
_MAX_MEMBERS = 64


class Collation(enum.IntEnum):
    """How a function treats the samples of a batch. The largest finding counts."""

    SEPARATE = 0
    UNKNOWN = 1
    COMBINED = 2


def check_collation(collate: Callable[..., Any], dataset: Any, *, indices: Sequence[Any], context: Any) -> Collation:
    """Judge a function by some of these samples. Its state and the random generators remain as they are."""
    if collate is torch.utils.data.default_collate:
        return Collation.SEPARATE
    found = in_child(partial(_check, collate, dataset, list(indices[:_NUM_SAMPLES])), context)
    return Collation.UNKNOWN if found is None else found


def _check(collate: Callable[..., Any], dataset: Any, indices: list[Any]) -> Collation:
    read_many = getattr(dataset, "__getitems__", None)
    samples = read_many(indices) if read_many else [dataset[each] for each in indices]
    if not isinstance(samples, list) or _has_shared_state(collate):
        return Collation.UNKNOWN
    torch.distributed.GroupMember.WORLD = None  # a collective would hang in this process
    before = random_digest()
    batches = [samples, *(samples[:index] + samples[index + 1 :] for index in range(len(samples)))]
    whole, *parts = (_collated(collate, each) for each in batches)
    if random_digest() != before:
        return Collation.UNKNOWN
    found = _compare(whole, parts, len(samples))
    if found is Collation.COMBINED:  # unless a counter or a generator of its own explains the difference
        for batch, first in zip(batches, (whole, *parts), strict=True):
            again = _collated(collate, batch)
            if not all(torch.equal(each, again[path]) for path, each in first.items()):
                return Collation.UNKNOWN
    return found


def _has_shared_state(collate: object) -> bool:
    """Whether a call in a child process could advance a counter of the script's."""
    level = [collate]
    for _ in range(_MAX_DEPTH):
        members: list[object] = []
        for each in level:
            if isinstance(each, SynchronizedBase | BaseProxy):
                return True
            if isinstance(each, torch.Tensor):
                if each.is_cpu and each.numel() == 1 and each.is_shared():  # type: ignore[no-untyped-call]
                    return True
            elif isinstance(each, FunctionType):
                members += variables_of(each).values()
            elif not isinstance(each, type | ModuleType):
                members += gc.get_referents(each)[:_MAX_MEMBERS]
        level = list({id(each): each for each in members}.values())
    return False


def _collated(collate: Callable[..., Any], samples: list[Any]) -> _Fields:
    """The function may change its samples, and may reuse its buffers."""
    # deepcopy would copy the whole dataset behind a view.
    clones = {id(each): each.clone() for _, each in _leaves(samples) if isinstance(each, torch.Tensor)}
    leaves = _leaves(collate(copy.deepcopy(samples, clones)))
    return {path: torch.as_tensor(each).detach().to_dense().nan_to_num(0, 0, 0) for path, each in leaves}


def _leaves(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    if isinstance(value, torch.Tensor | int | float):
        yield path, value
    elif isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind in "biuf":
            yield path, np.array(value, dtype=None if value.dtype.kind == "f" else np.int64)
    elif len(path) == _MAX_DEPTH:
        return
    elif isinstance(value, list) and all(isinstance(each, int | float) for each in value):
        yield path, value
    elif isinstance(value, list | tuple):
        for index, each in enumerate(value):
            yield from _leaves(each, (*path, (index, len(value))))
    else:
        for key, each in (value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).items():
            yield from _leaves(each, (*path, key))


def _compare(whole: _Fields, parts: list[_Fields], count: int) -> Collation:
    if any(_is_cropped(whole[path], part[path], count) for part in parts for path in whole.keys() & part):
        return Collation.COMBINED
    parts = [part for part in parts if all(len(_other_dims(whole[at], part[at])) < 2 for at in whole.keys() & part)]
    if not parts:
        return Collation.UNKNOWN
    common = set(whole).intersection(*parts)
    by_rows = {path for path in common if all(_has_rows(whole[path], part[path], count) for part in parts)}
    totals = {path for path in common if all(whole[path].shape == part[path].shape for part in parts)}
    known = torch.cat([torch.zeros(1), *(_fractions(whole[path]) for path in whole.keys() - by_rows)]).sort().values
    found = Collation.SEPARATE
    for part in parts:
        matches = torch.ones(count - 1, count, dtype=torch.bool)
        for path in by_rows:
            matches &= _equal_rows(whole[path], part[path])
        changed = {path for path in part.keys() - by_rows if not _are_among(part[path], known)}
        if changed - totals or not matches.any(1).all():
            return Collation.COMBINED
        if changed:  # a statistic beside the samples may serve a log
            found = Collation.UNKNOWN
    return found


def _other_dims(whole: torch.Tensor, part: torch.Tensor) -> list[int]:
    return [dim for dim, (one, other) in enumerate(zip(whole.shape, part.shape, strict=True)) if one != other]


def _has_rows(whole: torch.Tensor, part: torch.Tensor, count: int) -> bool:
    return (count, count - 1) in zip(whole.shape, part.shape, strict=True)


def _is_cropped(whole: torch.Tensor, part: torch.Tensor, count: int) -> bool:
    """Whether the samples are truncated to the length of the shortest."""
    return _has_rows(whole, part, count) and any(part.size(dim) > whole.size(dim) for dim in range(whole.dim()))


def _equal_rows(whole: torch.Tensor, part: torch.Tensor) -> torch.Tensor:
    """Return which row of the part equals which row of the whole, shape [count - 1, count]."""
    (dim,) = _other_dims(whole, part)
    stride = whole.numel() // whole.size(dim) // _NUM_COLUMNS | 1
    theirs, ours = (each.movedim(dim, 0)[..., None].flatten(1)[:, ::stride].double() for each in (whole, part))
    is_equal = (ours[:, None] - theirs).abs() <= _tolerance(part) * theirs.abs().mean()
    return (is_equal | (_are_places(theirs) & _are_places(ours))).all(2)


def _are_places(rows: torch.Tensor) -> torch.Tensor:
    """Return which columns may hold offsets or the order of the samples."""
    is_order = (rows.sort(0).values == torch.arange(len(rows))[:, None]).all(0)
    return is_order | ((rows == rows.round()).all(0) & (rows.diff(dim=0) >= 0).all(0))


def _fractions(field: torch.Tensor) -> torch.Tensor:
    return field[field != field.round()].double() if field.is_floating_point() else torch.zeros(0)


def _are_among(field: torch.Tensor, known: torch.Tensor) -> bool:
    values = _fractions(field.flatten()[:: field.numel() // _NUM_COLUMNS | 1])
    margin = _tolerance(field) * values.abs().mean()
    lows = torch.searchsorted(known, values - margin)
    return bool(
        ((lows < torch.searchsorted(known, values + margin)) | ((values - values.round()).abs() < margin)).all()
    )


def _tolerance(field: torch.Tensor) -> float:
    """A kernel may round differently for another batch size."""
    return max(1e-4, 16 * torch.finfo(field.dtype).eps) if field.is_floating_point() else 0.0
