"""Summarizes one pass over a stream, for the coordinator, which compares the workers, and for checkpoints."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, TypeAlias

import msgspec

from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.data.sketches import Buckets, Digest, sketch_of
from hpcps.torch.device.rng import read_random
from hpcps.worker.client import WorkerClient
from hpcps.worker.epoch import Epoch

__all__ = ["Mark", "StreamCheck", "WatchedStream"]

Mark: TypeAlias = dict[str, Any]
"""The digest of the first ``count`` samples, and whether the stream ``ends`` there."""

_CHUNK_SAMPLES = 256
"""Samples that are held, and summarized together."""


class WatchedStream:
    """An iterable for one pass, which summarizes every sample before the script can change it.

    Args:
        stream: the dataset.
        size: samples of a global batch.
        start: the position of any batch.

    Attributes:
        on_mark: called after each batch, at ``stops`` and at the end; None: no digest is kept.
        stops: further positions for that.
        buckets: gets all samples, unless it is None.
        states: those of the global generators before the pass.
    """

    def __init__(self, stream: Iterable[Any], *, size: int, start: int = 0) -> None:
        self.stream = stream
        self.size = size
        self.start = start
        self.on_mark: Callable[[Mark], None] | None = None
        self.stops: Collection[int] = ()
        self.buckets: Buckets | None = None
        self.states = read_random()
        self._digest = Digest()
        self._pending: list[Any] = []

    def __iter__(self) -> Iterator[Any]:
        self.states = read_random()
        return self._read(iter(self.stream))

    def _read(self, samples: Iterator[Any]) -> Iterator[Any]:
        count = 0
        # A loop over the iterator itself would call its __iter__, which may restart the stream.
        for count, sample in enumerate(map(next, itertools.repeat(samples)), 1):
            self._pending.append(sample)
            if (count - self.start) % self.size == 0 or count in self.stops:
                self._mark(count, ends=False)
            elif len(self._pending) == _CHUNK_SAMPLES:
                self._flush()
            yield sample
        self._mark(count, ends=True)

    def _flush(self) -> None:
        sketch = sketch_of(self._pending)
        if self.buckets is not None:
            self.buckets.add(sketch, len(self._pending))
        if self.on_mark is not None:
            self._digest.add(sketch)
        self._pending.clear()

    def _mark(self, count: int, *, ends: bool) -> None:
        self._flush()
        if self.on_mark is not None:
            self.on_mark({"count": count, "ends": ends, **self._digest.describe()})


class StreamCheck:
    """Reports each global batch of one pass to the coordinator. Without ``watched``, only the length is compared."""

    def __init__(self, client: WorkerClient, epoch: Epoch, *, global_batch: int, watched: WatchedStream | None) -> None:
        self._client = client
        self._epoch = epoch
        self._size = global_batch
        self._watched = watched
        self._unsent: list[SampleSketch] = []

    def begin_batch(self, start: int) -> int:
        """Begin the batch at a position, and return the position up to which the stream must be read."""
        if self._watched is not None:
            self._watched.buckets = Buckets()
        return start + self._size

    def end_batch(self, start: int, position: int) -> None:
        """Report that batch, of which the stream has been read up to a position."""
        buckets = self._watched.buckets if self._watched is not None else None
        sketch = SampleSketch(
            rank=self._client.rank,
            loader=self._epoch.loader,
            epoch=self._epoch.number,
            start=start,
            count=max(0, position - start),
            fields=buckets.pack() if buckets is not None else {},
        )
        self._unsent.append(sketch)
        if self._epoch.num_done:
            self.flush()
        else:  # after a mere peek the order may still change, for example by set_epoch
            self._client.control.send_to_coordinator(msgspec.structs.replace(sketch, fields={}, is_early=True))

    def flush(self) -> None:
        """Send the reports that have been held back."""
        while self._unsent:
            self._client.control.send_to_coordinator(self._unsent.pop(0))
