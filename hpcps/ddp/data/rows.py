"""Takes rows from collated batches and joins them. A row is one index of the first dimension of every tensor."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.ddp.data.packing import Unsendable, assemble, contents

__all__ = ["describe_rows", "join_rows", "surplus_transfers", "take_rows"]

_PLAIN = (bool, int, float, str, bytes, type(None))


def describe_rows(batch: object, num_rows: int) -> str:
    """Return a text that is the same for batches whose rows can be joined.

    Raises:
        Unsendable: something in the batch has another number of rows, or is no container.
    """
    if _is_column(batch, num_rows):
        return f"{type(batch).__name__}{getattr(batch, 'dtype', '')}{tuple(getattr(batch, 'shape', ())[1:])}"
    if isinstance(batch, torch.Tensor | np.ndarray):
        raise Unsendable(f"a tensor of shape {tuple(batch.shape)} beside {num_rows} rows")
    if type(batch) in _PLAIN:
        return repr(batch)
    return f"{type(batch).__name__}({','.join(describe_rows(each, num_rows) for each in contents(batch)[1])})"


def take_rows(batch: Any, rows: slice, *, num_rows: int) -> Any:
    """Return some rows of a batch that `describe_rows` accepts."""
    return _combine([batch], num_rows, lambda columns: columns[0][rows])


def join_rows(batches: Sequence[Any], *, num_rows: int) -> Any:
    """Concatenate batches with the same description, of which the first has ``num_rows`` rows."""
    return _combine(batches, num_rows, _concatenate)


def surplus_transfers(have: Sequence[int], want: Sequence[int]) -> Iterator[tuple[int, int, slice]]:
    """Yield the sender, the receiver and the sender's rows of each transfer. A sender keeps its first rows."""
    lacking = [max(0, wanted - own) for own, wanted in zip(have, want, strict=True)]
    for sender, start in enumerate(want):
        for receiver, most in enumerate(lacking):
            if (count := min(most, have[sender] - start)) > 0:
                yield sender, receiver, slice(start, start + count)
                lacking[receiver] -= count
                start += count


def _is_column(value: Any, num_rows: int) -> bool:
    if isinstance(value, torch.Tensor | np.ndarray):
        return value.ndim > 0 and len(value) == num_rows
    return type(value) in (list, tuple) and len(value) == num_rows and all(type(each) in _PLAIN for each in value)


def _combine(batches: Sequence[Any], num_rows: int, function: Callable[[Sequence[Any]], Any]) -> Any:
    first = batches[0]
    if _is_column(first, num_rows):
        return function(batches)
    if type(first) in _PLAIN:
        return first
    items = zip(*(contents(each)[1] for each in batches), strict=True)
    return assemble(type(first), contents(first)[0], [_combine(each, num_rows, function) for each in items])


def _concatenate(columns: Sequence[Any]) -> Any:
    if isinstance(columns[0], torch.Tensor):
        return torch.cat([each.to(columns[0].device) for each in columns])
    if isinstance(columns[0], np.ndarray):
        return np.concatenate(columns)
    return type(columns[0])(each for column in columns for each in column)
