"""Compares a map-style dataset between workers and between runs, by samples that are read before training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import numpy as np
from torch.utils.data import TensorDataset

from hpcps.protocol.order_messages import SampleSketch
from hpcps.protocol.sample_numbers import count_differences, unpack_numbers, varies
from hpcps.torch.data.randomness import OwnGenerators, scratch_copy
from hpcps.torch.data.samples import reads_like
from hpcps.torch.data.sketches import Buckets, project_rows, sketch_of
from hpcps.torch.device.rng import SharedRng
from hpcps.worker.client import WorkerClient
from hpcps.worker.data_probe import Notes, Verdict

__all__ = ["DatasetProbe"]

logger = logging.getLogger(__name__)

_NUM_SAMPLES = 16
"""Evenly spaced samples that are read of a class whose samples may be expensive."""
_LIST_SAMPLES = 4096
_TENSOR_ELEMS = 1 << 22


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
        sketch = SampleSketch(rank=client.rank, loader=loader, fields=fields, is_last=True, is_stream=False)
        client.control.send_to_coordinator(sketch)

    def compare(self, saved: Notes) -> Verdict:
        if saved.get("length") != self._notes.get("length"):
            return Verdict.NEW
        old = unpack_numbers(saved.get("fields", {}))
        new = unpack_numbers(self._notes.get("fields", {}))
        common = [name for name in old if len(old[name]) == len(new.get(name, ()))]
        if any(count_differences(old[name], new[name]) for name in common):
            return Verdict.NEW
        return Verdict.SAMPLED if any(varies(old[name]) for name in common) else Verdict.UNKNOWN

    def follow(self, saved: Notes, report: Callable[[Verdict], None], *, resumes: bool) -> None:
        report(self.compare(saved))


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
    generators = OwnGenerators(scratch)
    try:
        first, second = (_read(scratch, _NUM_SAMPLES) for _ in range(2))
    finally:
        generators.rewind()
    return {name: values for name, values in first.items() if second.get(name) == values}


def _read(dataset: Any, count: int) -> dict[str, bytes]:
    indices = np.linspace(0, len(dataset) - 1, min(len(dataset), count)).astype(np.int64)
    buckets = Buckets()
    with SharedRng(0):
        for some in np.array_split(indices, _NUM_SAMPLES):
            buckets.add(sketch_of([dataset[index] for index in some.tolist()]), len(some))
    return buckets.pack()
