"""Summarizes samples as one number per sample and field, to compare them between workers and between runs.

Integers and texts give whole numbers, which must be equal. Floats give a projection, which rounding changes little.
Samples are processed a field at a time, but the numbers of one do not depend on the others. Checkpoints store these
numbers, so they must not change.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import os
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from hpcps.kernels.reference.rows import mix_bits

__all__ = ["Buckets", "Digest", "Sketch", "project_rows", "sketch_of"]

Numbers: TypeAlias = npt.NDArray[np.float64]
Sketch: TypeAlias = dict[str, Numbers]
"""By field, a number for each sample; 0 if it lacks the field."""
_Fields: TypeAlias = Iterator[tuple[str, Numbers]]

_MAX_FIELDS = 64
_MAX_ITEMS = 1024
_MAX_DEPTH = 5
_MAX_ELEMS = 4096
"""Evenly spaced elements of one array that count."""
_MAX_VALUE = 1e100
_NUM_BUCKETS = 64
_OPAQUE = (TypeError, ValueError, RuntimeError)
"""Raised by an array that numpy cannot show, such as CuPy's or a sparse tensor."""
_PRIME = 2**31 - 1
_WHOLE_SCALE = 2**20
"""Keeps a mean of whole numbers whole, and a change of one of them visible."""
_WHOLE_WEIGHTS = np.random.RandomState(0).permutation(_MAX_ELEMS) * 2 + 1
_WEIGHTS = (_WHOLE_WEIGHTS + _MAX_ELEMS) / (np.e * _MAX_ELEMS)
"""They are positive, so that a flipped or cropped image still resembles the original."""


def sketch_of(samples: Sequence[Any]) -> Sketch:
    """Return a number for each number, text and array in some samples."""
    sketch: Sketch = {}
    if not samples:
        return sketch
    for name, numbers in _fields(samples, "sample", _MAX_DEPTH):
        sketch[name] = sketch[name] + numbers if name in sketch else numbers
    return sketch


def project_rows(rows: Any) -> Numbers:
    """Return a number for each row of an array or tensor."""
    rows = rows.reshape(len(rows), -1)
    rows = rows[:, :: _stride(rows.shape[1])]
    if isinstance(rows, torch.Tensor):
        rows = rows.detach().cpu()
        rows = (rows.double() if rows.is_floating_point() else rows).numpy(force=True)
    if rows.dtype.kind in "biu":
        return np.asarray(np.fmod(rows.astype(np.int64) @ _WHOLE_WEIGHTS[: rows.shape[1]], _PRIME), np.float64)
    if rows.dtype.kind not in "fc":
        return np.array([_hash_text(str(row.tolist())) for row in rows], np.float64)
    values = rows.real.astype(np.float64, order="C")
    values[~(np.abs(values) < _MAX_VALUE)] = 0.0
    return np.asarray((values * _WEIGHTS[: rows.shape[1]]).sum(1))


class Buckets:
    """Sums any number of samples into a few numbers per field. Consecutive samples go to consecutive buckets."""

    def __init__(self) -> None:
        self._count = 0
        self._weights = np.zeros(_NUM_BUCKETS)
        self._sums: Sketch = {}

    def add(self, sketch: Sketch, count: int) -> None:
        """Add the next samples. Their weights vary, so that their order matters."""
        turns, buckets = np.divmod(np.arange(self._count, self._count + count), _NUM_BUCKETS)
        weights = 1 + turns % 31
        self._count += count
        self._weights += np.bincount(buckets, weights, _NUM_BUCKETS)
        for name in sorted(sketch):
            key = name if name in self._sums or len(self._sums) < _MAX_FIELDS else "further fields"
            if key not in self._sums:
                self._sums[key] = np.zeros(_NUM_BUCKETS)
            self._sums[key] += np.bincount(buckets, sketch[name] * weights, _NUM_BUCKETS)

    def pack(self) -> dict[str, bytes]:
        """Return the ``fields`` of a `SampleSketch`: means, so that fuller buckets do not make a field vary."""
        fields = {}
        for name, sums in self._sums.items():
            means = sums[: self._count] / self._weights[: self._count]
            is_whole = (sums == np.floor(sums)).all() and np.abs(means).max() < 2**40
            fields[name] = (np.rint(means * _WHOLE_SCALE) if is_whole else means).astype("<f8").tobytes()
        return fields


class Digest:
    """A running digest of samples that does not depend on their order."""

    def __init__(self) -> None:
        self._hash = np.zeros(1, np.uint64)
        """Of the whole numbers."""
        self._sums = np.zeros(2)
        """Of the other numbers on a logarithmic scale, so that no field hides another, and of their magnitudes."""

    def add(self, sketch: Sketch) -> None:
        """Add some samples."""
        if not sketch:
            return
        numbers = np.stack(list(sketch.values())) + 0.0  # without negative zeros
        salts = np.array([[2 * _hash_text(name) + 1] for name in sketch], np.uint64)
        hashes = mix_bits(numbers.view(np.uint64)) * salts
        is_whole = numbers == np.floor(numbers)
        self._hash += mix_bits((hashes * is_whole).sum(0)).sum()
        scaled = np.arcsinh(numbers[~is_whole])
        self._sums += scaled.sum(), np.abs(scaled).sum()

    def describe(self) -> dict[str, Any]:
        """Return the state."""
        return {"whole": hex(self._hash[0]), "sums": self._sums.tolist()}

    @staticmethod
    def are_close(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
        """Whether two states may differ only in the last bits of floats, which depend on the CPU."""
        tolerance = 1e-6 * one["sums"][1]
        return one["whole"] == other["whole"] and np.allclose(one["sums"], other["sums"], rtol=0, atol=tolerance)


def _stride(num_elems: int) -> int:
    return -(-num_elems // _MAX_ELEMS) | 1


def _hash_text(text: str) -> int:
    if text[:1] == "/" and os.path.isfile(text):  # each host or attempt may have its copy in another directory
        text = f"{os.path.basename(text)} {os.path.getsize(text)}"
    return zlib.crc32(text.encode(errors="replace"))


def _forms(values: Sequence[Any]) -> Sequence[object]:
    """Return a key for each value. If all keys are equal, the values can be read together."""
    if len(set(types := list(map(type, values)))) > 1:
        return types
    if isinstance(values[0], torch.Tensor | np.ndarray):
        return [(each.shape, each.dtype) for each in values]
    if isinstance(values[0], list | tuple):
        return [(len(each), _is_vector(each)) for each in values]
    if isinstance(values[0], Mapping):
        return [tuple(itertools.islice(each.keys(), _MAX_ITEMS)) for each in values]
    return types


def _fields(values: Sequence[Any], name: str, depth: int) -> _Fields:
    if len(values) > 1 and all(each is values[0] for each in values):  # such as a vocabulary that all refer to
        yield from ((key, numbers.repeat(len(values))) for key, numbers in _fields(values[:1], name, depth))
        return
    with suppress(*_OPAQUE):
        if len(set(forms := _forms(values))) == 1:
            yield from _of_one_form(values, name, depth)
            return
        groups = defaultdict(list)
        for position, form in enumerate(forms):
            groups[form].append(position)
        for positions in groups.values():
            for key, some in _fields([values[at] for at in positions], name, depth):
                numbers = np.zeros(len(values))
                numbers[positions] = some
                yield key, numbers


def _of_one_form(values: Sequence[Any], name: str, depth: int) -> _Fields:
    first = values[0]
    if isinstance(first, int):
        yield name, np.array([each if -_PRIME < each < _PRIME else each % _PRIME for each in values], np.float64)
    elif isinstance(first, str | bytes | bytearray):
        yield name, np.fromiter(map(_hash_text if isinstance(first, str) else zlib.crc32, values), np.float64)
    elif isinstance(first, np.ndarray) and first.dtype.hasobject:
        if depth:
            yield from _fields([each.tolist() for each in values], name, depth - 1)
    elif isinstance(first, float | np.number | np.ndarray | torch.Tensor):
        yield name, project_rows(_stacked(values))
    elif hasattr(type(first), "__array__") or hasattr(type(first), "__array_interface__"):
        yield from _fields(list(map(np.asarray, values)), name, depth)
    elif depth and _is_vector(first):
        yield from _fields([str(each) if type(each[0]) is str else np.array(each) for each in values], name, depth)
    elif depth and isinstance(first, list | tuple):
        for at, column in enumerate(itertools.islice(zip(*values, strict=True), _MAX_ITEMS)):
            yield from _fields(column, f"{name}[{at}]", depth - 1)
    elif depth and isinstance(first, Mapping):
        for at, key in enumerate(list(itertools.islice(first.keys(), _MAX_ITEMS))):
            label = repr(key) if isinstance(key, str | int | tuple | np.generic) else at  # not an address
            yield from _fields([each[key] for each in values], f"{name}[{label}]", depth - 1)
    elif dataclasses.is_dataclass(first):
        keys = [each.name for each in dataclasses.fields(first)]
        yield from _fields([{key: getattr(each, key, None) for key in keys} for each in values], name, depth)
    elif depth:
        yield from _fields([dict(getattr(each, "__dict__", {})) for each in values], name, min(depth, 3))


def _stacked(arrays: Sequence[Any]) -> Any:
    if (stride := _stride(math.prod(np.shape(arrays[0])))) > 1:
        arrays = [each.reshape(-1)[::stride] for each in arrays]
    if isinstance(arrays[0], torch.Tensor):
        return torch.stack(list(arrays)).as_subclass(torch.Tensor)
    return np.array(arrays)


def _is_vector(items: object) -> bool:
    return isinstance(items, list) and len(items) > 8 and set(map(type, items)) in ({int}, {float}, {str})
