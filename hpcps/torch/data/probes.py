"""Recognizes the data of any dataset in a later run, by what its first pass has yielded.

Training reads no further sample for this. Only a job that is about to skip its data reads the noted samples again.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcps.torch.data.costs import SampleIndices
from hpcps.torch.device.rng import SharedRng

__all__ = ["BatchProbe", "StreamProbe"]

logger = logging.getLogger(__name__)

_HEAD_SAMPLES = 64
_MAX_ELEMS = 4096
"""Elements of one tensor or list that are hashed."""
_MAX_DEPTH = 6
_NUM_SEEDS = 12
"""Reads that must agree before data counts as free of chance. A shuffle of two files passes once in 4096 times."""


class BatchProbe:
    """The `DataProbe` of a map-style dataset: its length, and this worker's first batch.

    Args:
        dataset: the dataset.
        fetch: reads and collates the samples at some indices.
    """

    def __init__(self, dataset: Any, fetch: Callable[[SampleIndices], Any]) -> None:
        self.notes: dict[str, Any] | None = None
        self._dataset = dataset
        self._fetch = fetch

    def note(self, indices: SampleIndices, batch: Any) -> None:
        """Note the first batch."""
        if self.notes is not None:
            self.notes.update(length=self._length(), indices=indices.tolist(), digest=_digest(batch))

    def differs(self, notes: Mapping[str, Any]) -> bool | None:
        if notes["length"] != self._length() or "indices" not in notes:
            return True
        return _differs(notes["digest"], lambda: _digest(self._fetch(np.array(notes["indices"]))), _NUM_SEEDS)

    def _length(self) -> int:
        try:
            return len(self._dataset)
        except (TypeError, NotImplementedError):
            return 0


class StreamProbe:
    """The `DataProbe` of a stream: its first samples, its length, and later samples at growing distances."""

    def __init__(self, stream: Iterable[Any]) -> None:
        self.notes: dict[str, Any] | None = None
        self._stream = stream

    def watch(self, stream: Iterable[Any]) -> Iterable[Any]:
        """Return what to iterate over for a pass, which is noted until one has ended."""
        self._stream = stream
        return stream if self.notes is None or self.notes.get("length") else self

    def __iter__(self) -> Iterator[Any]:
        assert self.notes is not None
        return _noting(iter(self._stream), self.notes)

    def differs(self, notes: Mapping[str, Any]) -> bool | None:
        if "head" not in notes:
            return True
        head = _differs("".join(notes["head"]), partial(self._read_head, len(notes["head"])), _NUM_SEEDS)
        if head or not notes["length"]:
            return head
        later = notes["later"] if head is False else None
        tail = _differs((notes["length"], later), partial(self._read_tail, notes["length"], later is not None), 2)
        return tail or head

    def _read_head(self, num_samples: int) -> str:
        return "".join(map(_digest, itertools.islice(self._stream, num_samples)))

    def _read_tail(self, length: int, with_later: bool) -> tuple[int, str | None]:
        found: dict[str, Any] = {}
        for _ in _noting(itertools.islice(self._stream, 2 * length), found):  # it may be endless now
            pass
        return found["length"], found["later"] if with_later else None


def _noting(samples: Iterator[Any], notes: dict[str, Any]) -> Iterator[Any]:
    """Yield a pass. Its length stays 0 unless it ends. A later pass notes no samples: it may have another order."""
    head: list[str] = []
    notes.setdefault("head", head)
    notes["length"] = length = 0
    later = ""
    due = _HEAD_SAMPLES + 1
    for length, sample in enumerate(samples, 1):  # it is hashed first, because collating may change it
        if length <= _HEAD_SAMPLES:
            head.append(_digest(sample))
        elif length == due:
            later = _digest([later, sample])
            due += due // _HEAD_SAMPLES
        yield sample
    notes.update(length=length, later=later if head[: len(notes["head"])] == notes["head"] else None)


def _differs(noted: object, read: Callable[[], object], num_seeds: int) -> bool | None:
    """Whether reading gives something else than was noted; None if it is random, fails, or shows nothing."""
    found = set()
    for seed in range(num_seeds):
        try:
            with SharedRng(seed):
                found.add(read())
        except Exception as error:  # for example, the dataset works only in a DataLoader worker
            logger.info("cannot read the training data to compare it with the checkpoint's: %r", error)
            return None
        if noted in found:
            return False if noted and not seed else None
        if len(found) > 1:
            return None
    return True


def _digest(value: Any) -> str:
    """Hash the numbers and texts in a sample or batch; empty if it shows none."""
    try:
        parts = list(_leaves(value, _MAX_DEPTH))
    except (RuntimeError, TypeError, ValueError):  # a kind of tensor that numpy cannot show
        return ""
    return hashlib.sha256(b"|".join(parts)).hexdigest()[:16] if parts else ""


def _leaves(value: Any, depth: int) -> Iterator[bytes]:
    if isinstance(value, torch.Tensor):
        if value.layout == torch.strided and not (value.is_nested or value.is_quantized or value.is_meta):
            some = value.as_subclass(torch.Tensor).detach().reshape(-1)[:: 1 + value.numel() // _MAX_ELEMS].cpu()
            yield _numbers((some.double() if some.is_floating_point() else some).numpy(force=True))
    elif isinstance(value, np.ndarray | np.generic | float):
        array = np.asarray(value)
        yield _numbers(array.flat[:: 1 + array.size // _MAX_ELEMS])
    elif isinstance(value, int | str | bytes):
        yield ascii(value).encode()
    elif depth:
        inner = value if isinstance(value, Mapping | list | tuple) else getattr(value, "__dict__", {})
        items = (inner[key] for key in sorted(inner.keys(), key=str)) if isinstance(inner, Mapping) else inner
        for each in itertools.islice(items, _MAX_ELEMS):
            yield from _leaves(each, depth - 1 if inner is value else min(depth - 1, 2))


def _numbers(array: np.ndarray[Any, Any]) -> bytes:
    """Floats give three digits of a projection, because their last bits depend on the CPU."""
    if array.dtype.kind not in "fc":
        return b"" if array.dtype.hasobject else array.tobytes()
    finite = np.nan_to_num(array.real.astype(np.float64), posinf=1.0, neginf=-1.0)
    return f"{finite @ np.sin(np.arange(1, array.size + 1)):.2e}".encode()
