"""Compares a map-style dataset between workers and between runs, by samples that are read before training."""

from __future__ import annotations

import copy
import gc
import logging
import random
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch.utils.data import TensorDataset

from hpcps.protocol.order_messages import SampleSketch
from hpcps.protocol.sample_numbers import differing_fields, varies
from hpcps.torch.data.samples import reads_like
from hpcps.torch.data.sketches import Buckets, project_rows, sketch_of
from hpcps.torch.device.rng import SharedRng
from hpcps.torch.state.stateful import is_generator, read_state, write_state
from hpcps.worker.client import WorkerClient
from hpcps.worker.data_probe import Notes, Verdict

__all__ = ["DatasetProbe", "scratch_copy"]

logger = logging.getLogger(__name__)

_NUM_SAMPLES = 16
"""Evenly spaced samples that are read of a class whose samples may be expensive."""
_LIST_SAMPLES = 4096
_TENSOR_ELEMS = 1 << 22
_MAX_COPIED_ITEMS = 64
_MAX_OBJECTS = 4096
_MAX_ITEMS = 256
"""A larger container holds data, and is not searched for generators."""
_LEAVES = (str, bytes, int, float, torch.Tensor, np.ndarray, ModuleType, random.SystemRandom)


class DatasetProbe:
    """The `DataProbe` of a map-style dataset: its length, and the fields that do not change from read to read."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._notes: Notes = {}

    def start(self) -> Notes:
        try:
            self._notes = {"length": len(self._dataset), "fields": {}}
            self._notes["fields"] = _stable_fields(self._dataset)
        except Exception as error:  # for example, it works only in a DataLoader worker; training shows a real fault
            logger.info("cannot read the dataset to compare it: %r", error)
        return self._notes

    def report(self, client: WorkerClient, *, loader: int) -> None:
        """Send the samples for the comparison between workers."""
        fields = (self._notes or self.start()).get("fields", {})
        sketch = SampleSketch(rank=client.rank, loader=loader, fields=fields, is_stream=False)
        client.control.send_to_coordinator(sketch)

    def compare(self, saved: Notes) -> Verdict:
        old, new = saved.get("fields", {}), self._notes.get("fields", {})
        if saved.get("length") != self._notes.get("length") or differing_fields(old, new):
            return Verdict.NEW
        return Verdict.SAME if any(varies(old[name]) for name in old.keys() & new.keys()) else Verdict.UNKNOWN

    def follow(self, saved: Notes, on_other: Callable[[Verdict], None], *, resumes: bool) -> None:
        if self.compare(saved) is Verdict.NEW:
            on_other(Verdict.NEW)


def _stable_fields(dataset: Any) -> dict[str, bytes]:
    if reads_like(dataset, TensorDataset):
        step = 1 + sum(each.numel() for each in dataset.tensors) // _TENSOR_ELEMS
        sketch = {f"tensors[{at}]": project_rows(each[::step]) for at, each in enumerate(dataset.tensors)}
        buckets = Buckets()
        buckets.add(sketch, len(sketch["tensors[0]"]))
        return buckets.pack()
    if type(dataset) in (list, tuple):
        return _read(dataset, _LIST_SAMPLES)
    scratch = scratch_copy(dataset)
    states = [(each, read_state(each)) for each in _generators_of(scratch)]
    try:
        first, second = (_read(scratch, _NUM_SAMPLES) for _ in range(2))
    finally:
        for each, state in states:
            write_state(each, state)
    return {name: values for name, values in first.items() if second.get(name) == values}


def _generators_of(dataset: object) -> list[Any]:
    """Return the generators that a dataset may draw from, such as its module's ``rng``, which no copy shields."""
    seen = {id(dataset)}
    queue = [dataset]
    for value in queue:
        is_data = type(value) in (list, tuple, dict, set) and len(value) > _MAX_ITEMS  # type: ignore[arg-type]
        for each in () if is_data or len(queue) > _MAX_OBJECTS else gc.get_referents(value):
            if not issubclass(type(each), _LEAVES) and id(each) not in seen:
                seen.add(id(each))
                queue.append(each)
    return list(filter(is_generator, queue))


def _read(dataset: Any, count: int) -> dict[str, bytes]:
    indices = np.linspace(0, len(dataset) - 1, min(len(dataset), count)).astype(np.int64)
    buckets = Buckets()
    with SharedRng(0):
        for some in np.array_split(indices, _NUM_SAMPLES):
            buckets.add(sketch_of([dataset[index] for index in some.tolist()]), len(some))
    return buckets.pack()


def scratch_copy(value: Any, depth: int = 4) -> Any:
    """Copy a dataset without its data, so that reading leaves its counters, generators and unopened files alone."""
    kind: Any = type(value)
    if is_generator(value) and not isinstance(value, random.SystemRandom):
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
