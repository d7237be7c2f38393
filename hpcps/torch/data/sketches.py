"""Summarizes samples as one number per field, which ``coordinator/sample_match.py`` compares between workers."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import logging
import random
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.device.rng import SharedRng
from hpcps.worker.client import WorkerClient

__all__ = ["Sketch", "pack_sketches", "report_dataset", "sketch_of"]

logger = logging.getLogger(__name__)

Sketch: TypeAlias = dict[str, float]

_MAX_FIELDS = 64
_MAX_DEPTH = 4
_MAX_VALUE = 1e100
_WEIGHTS = np.cos(np.arange(1024) ** 2)
"""Projects up to this many elements of an array of floats, so that small noise changes the result little."""
_DATASET_SAMPLES = 16
_MAX_COPIED_ITEMS = 64
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


def sketch_of(sample: object) -> Sketch:
    """Return a number for each number, text and array in a sample."""
    fields = itertools.islice(_fields(sample, "sample", _MAX_DEPTH), _MAX_FIELDS)
    return {name: value if abs(value) < _MAX_VALUE else 0.0 for name, value in fields}


def pack_sketches(sketches: Sequence[Sketch]) -> dict[str, bytes]:
    """Return the ``fields`` of a `SampleSketch`."""
    names = sorted({name for each in sketches for name in each})[:_MAX_FIELDS]
    return {name: np.array([each.get(name, 0.0) for each in sketches], "<f8").tobytes() for name in names}


def report_dataset(dataset: Any, client: WorkerClient, *, loader: int) -> None:
    """Send a few samples of a map-style dataset for comparison, without the fields that change from read to read."""
    try:
        indices = np.linspace(0, len(dataset) - 1, min(len(dataset), _DATASET_SAMPLES)).astype(np.int64).tolist()
        scratch = _scratch_copy(dataset, _MAX_DEPTH)
        reads = []
        for _ in range(2):
            with SharedRng(0):
                reads.append(pack_sketches([sketch_of(scratch[index]) for index in indices]))
    except Exception as error:  # for example, it works only in a DataLoader worker; training shows a real fault
        logger.info("cannot compare the dataset of loader %d between workers: %r", loader, error)
        return
    fields = {name: values for name, values in reads[0].items() if reads[1].get(name) == values}
    sketch = SampleSketch(rank=client.rank, loader=loader, fields=fields, is_last=True, is_stream=False)
    client.control.send_to_coordinator(sketch)


def _scratch_copy(value: Any, depth: int) -> Any:
    """Copy a dataset without its data, so that reading leaves its counters, generators and unopened files alone."""
    kind: Any = type(value)
    if kind in _GENERATORS:
        return copy.deepcopy(value)
    if kind in (list, set, dict) and depth:
        if len(value) > _MAX_COPIED_ITEMS or kind is set:
            return value.copy()
        if kind is dict:
            return {key: _scratch_copy(each, depth - 1) for key, each in value.items()}
        return [_scratch_copy(each, depth - 1) for each in value]
    is_plain = kind.__new__ is object.__new__ and hasattr(value, "__dict__") and not getattr(kind, "__slots__", ())
    if not (depth and is_plain and (hasattr(kind, "__getitem__") or callable(value))):
        return value
    if hasattr(kind, "__del__"):  # it must not close what it shares with the original
        kind = type(kind.__name__, (kind,), {"__del__": lambda self: None})
    scratch = object.__new__(kind)
    vars(scratch).update({name: _scratch_copy(each, depth - 1) for name, each in vars(value).items()})
    return scratch


def _fields(value: Any, name: str, depth: int) -> Iterator[tuple[str, float]]:
    if isinstance(value, torch.Tensor):
        if value.layout == torch.strided and not (value.is_nested or value.is_quantized or value.is_meta):
            yield name, _project(_to_array(value))
    elif isinstance(value, int | float):
        yield name, float(value if isinstance(value, float) else value % 2**52)
    elif isinstance(value, str | bytes | bytearray):
        yield name, zlib.crc32(value.encode(errors="replace") if isinstance(value, str) else value)
    elif hasattr(type(value), "__array__") or hasattr(type(value), "__array_interface__"):
        try:
            array = np.asarray(value)
        except (TypeError, ValueError, RuntimeError):  # CuPy, for one, refuses
            return
        if array.dtype.hasobject and depth:
            yield from _fields(array.tolist(), name, depth - 1)
        elif not array.dtype.hasobject:
            yield name, _project(array)
    elif isinstance(value, list) and len(value) > 8 and set(map(type, value)) in ({int}, {float}, {str}):
        yield from _fields(np.array(value), name, depth)
    elif depth:
        for key, each in _items(value):
            yield from _fields(each, f"{name}[{key!r}]", depth - 1)


def _items(value: Any) -> list[tuple[object, object]]:
    if isinstance(value, list | tuple):
        return list(enumerate(value[:_MAX_FIELDS]))
    if dataclasses.is_dataclass(value):
        return [(each.name, getattr(value, each.name, None)) for each in dataclasses.fields(value)]
    fields = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    return sorted(fields.items(), key=lambda item: str(item[0]))


def _to_array(tensor: torch.Tensor) -> np.ndarray[Any, Any]:
    try:
        return tensor.numpy(force=True)
    except TypeError:  # numpy lacks the type
        return tensor.detach().float().numpy(force=True)
    except RuntimeError:  # a subclass without storage
        return np.zeros(0)


def _project(array: np.ndarray[Any, Any]) -> float:
    if array.dtype.kind in "biu" and array.size == 1:
        return float(array.item() % 2**52)
    if array.dtype.kind not in "fc":
        return zlib.crc32(array.tobytes())
    some = array.real.flat[:: 1 + array.size // len(_WEIGHTS)]
    return float(np.where(np.isfinite(some), some, 0).dot(_WEIGHTS[: len(some)]))
