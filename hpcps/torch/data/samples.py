"""Dataset checks: which fast paths return the same samples as ``dataset[i]``, and whether workers hold the same data.

No fast path bypasses a method that a subclass overrides.
"""

from __future__ import annotations

import copy
import gc
import hashlib
import logging
import random
from collections.abc import Callable
from types import ModuleType
from typing import Any, TypeGuard, TypeVar

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpcps.datasets.hdf5.dataset import HDF5Dataset, to_bytes
from hpcps.engine.device.rng import SharedRng
from hpcps.engine.state.stateful import is_generator, read_state, write_state
from hpcps.protocol.order_messages import SampleSketch, differing_fields, varies
from hpcps.torch.data.sketches import Buckets, project_rows, sketch_of
from hpcps.worker.client import WorkerClient
from hpcps.worker.data_probe import Notes, Verdict

__all__ = ["DatasetProbe", "digest_samples", "is_built_in", "reads_like", "scratch_copy", "without_bypass"]

_Base = TypeVar("_Base")
_READERS = ("__getitem__", "__getitems__", "__len__")
_ROWS = 16
"""Samples that are hashed from a tensor dataset or a file."""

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


def reads_like(dataset: Any, base: type[_Base]) -> TypeGuard[_Base]:
    """Whether a dataset is an instance of ``base`` that overrides none of the methods that define its samples."""
    return (
        isinstance(dataset, base)
        and "__getitems__" not in vars(dataset)
        and all(getattr(type(dataset), name, None) is getattr(base, name, None) for name in _READERS)
    )


def without_bypass(dataset: Any) -> Any:
    """Return the dataset, with ``__getitems__`` hidden if it would bypass a ``__getitem__``."""
    return _SampleBySample(dataset) if _bypasses(dataset) else dataset


def _bypasses(dataset: Any) -> bool:
    """Whether ``__getitems__`` is inherited from above ``__getitem__`` or forwarded by a wrapper's ``__getattr__``."""
    if getattr(dataset, "__getitems__", None) is None or "__getitems__" in getattr(dataset, "__dict__", ()):
        return False
    for owner in type(dataset).__mro__:
        if "__getitems__" in vars(owner):
            return owner is Subset and _bypasses(dataset.dataset)
        if "__getitem__" in vars(owner):
            break
    return True


class _SampleBySample:
    """Hides a dataset's batched read. Attributes are forwarded, so that a ``worker_init_fn`` can get and set them."""

    __getitems__ = None

    def __init__(self, dataset: Any) -> None:
        vars(self)["_wrapped"] = dataset

    def __len__(self) -> int:
        return len(self._wrapped)

    def __getitem__(self, number: int) -> Any:
        return self._wrapped[number]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._wrapped, name, value)

    def __reduce__(self) -> tuple[Any, ...]:
        return _SampleBySample, (self._wrapped,)


def is_built_in(dataset: Any) -> bool:
    """Whether `digest_samples` covers the values of a dataset."""
    if reads_like(dataset, Subset):
        return is_built_in(dataset.dataset)
    if reads_like(dataset, ConcatDataset):
        return all(map(is_built_in, dataset.datasets))
    return reads_like(dataset, TensorDataset) or reads_like(dataset, HDF5Dataset)


def digest_samples(dataset: Any) -> str:
    """Hash a few samples of a built-in dataset type. Returns "" for other types, whose samples may be expensive."""
    if reads_like(dataset, Subset):
        return _hash(np.asarray(dataset.indices, np.int64).tobytes(), digest_samples(dataset.dataset).encode())
    if reads_like(dataset, ConcatDataset):
        return _hash(*(digest_samples(each).encode() for each in dataset.datasets))
    if reads_like(dataset, TensorDataset) or reads_like(dataset, HDF5Dataset):
        rows = torch.linspace(0, len(dataset) - 1, min(_ROWS, len(dataset)), dtype=torch.float64, device="cpu").long()
        if isinstance(dataset, HDF5Dataset):
            return _hash(*map(to_bytes, dataset.read(rows)))
        some = [tensor.detach()[rows.to(tensor.device)].cpu().contiguous() for tensor in dataset.tensors]
        return _hash(*(_summarize(rows.reshape(-1)) for rows in some if not rows.is_complex()))
    return ""


def _summarize(values: torch.Tensor) -> bytes:
    """Return integers as they are, and three digits of a projection of floats, whose last bits depend on the CPU."""
    if not values.is_floating_point():
        return values.view(torch.uint8).numpy().tobytes()
    finite = np.nan_to_num(values.double().numpy(), posinf=1.0, neginf=-1.0)
    return f"{(finite * np.sin(np.arange(1, len(finite) + 1))).sum():.2e}".encode()


def _hash(*parts: bytes) -> str:
    return hashlib.sha256(b"|".join(parts)).hexdigest()[:16] if any(parts) else ""


# Compares a map-style dataset between workers and between runs, by samples that are read before training.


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
        if is_data or len(queue) > _MAX_OBJECTS:
            continue
        for each in gc.get_referents(value):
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
