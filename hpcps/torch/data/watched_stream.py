"""One pass over a stream, in which every sample is summarized before the script can change it."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, TypeAlias

from hpcps.torch.data.randomness import OwnGenerators, digest_state
from hpcps.torch.data.sketches import Buckets, Digest, sketch_of
from hpcps.torch.device.rng import read_random

__all__ = ["Mark", "WatchedStream"]

Mark: TypeAlias = dict[str, Any]
"""The digest of the first ``count`` samples, that of the own ``generators`` after them, and whether it ``ends``."""

_CHUNK_SAMPLES = 256
"""Samples that are held, and summarized together."""


class WatchedStream:
    """An iterable for one pass.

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
        self._generators = OwnGenerators(stream)
        self._seeds = ""
        self._digest = Digest()
        self._pending: list[Any] = []

    def __iter__(self) -> Iterator[Any]:
        self.states = read_random()
        return self._read(self._observe(lambda: iter(self.stream)))

    def digest_randomness(self) -> str:
        """Hash what the stream has drawn from: its own generators, and the global ones, which it may have seeded."""
        return self._seeds + self._generators.digest()

    def _observe(self, call: Callable[[], Any]) -> Any:
        with self._generators.watching_calls():
            return call()

    def _read(self, samples: Iterator[Any]) -> Iterator[Any]:
        count = 0
        try:
            sample = self._observe(samples.__next__)
            self._generators.add_from(samples)
            self._seeds = digest_state(read_random()[:3])
            for count in itertools.count(1):
                self._pending.append(sample)
                if (count - self.start) % self.size == 0 or count in self.stops:
                    self._mark(count, ends=False)
                elif len(self._pending) == _CHUNK_SAMPLES:
                    self._flush()
                yield sample
                sample = next(samples)  # a for loop would call __iter__ again, which may restart the stream
        except StopIteration:
            pass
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
            self.on_mark(
                {"count": count, "ends": ends, "generators": self._generators.digest(), **self._digest.describe()}
            )
