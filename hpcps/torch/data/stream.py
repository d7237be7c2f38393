"""Iterable datasets: every worker reads the whole stream and keeps its own samples.

All workers read the same sequence, even if the stream shuffles with the generators of torch, numpy or Python.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import Any, TypeAlias

import msgspec

from hpcps.engine.device.rng import SharedRng, read_random, write_random
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.data.epochs import Batch
from hpcps.torch.data.samples import scratch_copy
from hpcps.torch.data.sketches import Buckets, Digest, sketch_of
from hpcps.worker.data_probe import Notes, Verdict
from hpcps.worker.epoch import Epoch
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Stream", "StreamProbe", "WatchedStream"]


class Stream:
    """One pass over an iterable dataset.

    Args:
        samples: the dataset.
        spare: how many recent samples to keep, for a worker that has none in a batch.
        seed: the seed for the stream's random numbers, the same on all workers; None with a single worker.
    """

    def __init__(self, samples: Iterable[Any], *, spare: int, seed: int | None = None) -> None:
        self._rng = SharedRng(seed)
        with self._rng:
            self._samples = iter(samples)
        self._spare: deque[Any] = deque(maxlen=spare)
        self._position = 0
        self._ended = False

    def read(
        self,
        loop: TrainingLoop,
        epoch: Epoch,
        *,
        collate: Callable[[list[Any]], Any],
        size: int,
        drop_last: bool,
        watched: WatchedStream | None,
    ) -> Iterator[Batch]:
        """Yield this worker's batches, and report each global one of ``size`` samples to the coordinator.

        That compares the workers' streams; without ``watched``, only their lengths.
        """
        send = loop.client.control.send_to_coordinator
        is_shared = loop.worker.num_workers > 1
        unsent: list[SampleSketch] = []
        for nominal in loop.assignments(epoch):
            began_s = time.monotonic()
            start = nominal.batch_start
            buckets = Buckets()
            if is_shared and watched is not None:
                watched.buckets = buckets
            assignment, samples = self.take(nominal, through=start + size)
            count = max(0, self._position - start)
            has_ended = self._ended and count < (size if drop_last else 1)
            if is_shared:
                place: Any = {"rank": loop.client.rank, "loader": epoch.loader, "epoch": epoch.number, "start": start}
                unsent.append(SampleSketch(**place, count=count, fields=buckets.pack()))
                if not epoch.num_done:  # after a mere peek the order may still change, for example by set_epoch
                    send(SampleSketch(**place, count=count, fields={}, is_early=True))
                while unsent and (epoch.num_done or has_ended):
                    send(unsent.pop(0))
            if has_ended:
                epoch.is_exhausted = True
                return
            epoch.add(assignment, None)
            if samples or epoch.trains:
                yield collate(samples or list(self._spare)), time.monotonic() - began_s

    def take(self, assignment: BatchAssignment, *, through: int = 0) -> tuple[BatchAssignment, list[Any]]:
        """Return the assignment, truncated to the stream's length, and this worker's samples of it.

        Args:
            assignment: the batch.
            through: read at least this many samples in total, to find out whether they exist.
        """
        own = []
        batch_end = assignment.batch_start + assignment.batch_count  # a short batch changes every group's fraction
        end = max(through, assignment.group_start + assignment.group_count, batch_end)
        with self._rng:
            while self._position < end and not self._ended:
                try:
                    sample = next(self._samples)
                except StopIteration:
                    self._ended = True
                    break
                if assignment.start <= self._position < assignment.start + assignment.count:
                    own.append(sample)
                self._spare.append(sample)
                self._position += 1
        if self._ended:
            group_count = min(assignment.group_count, max(0, self._position - assignment.group_start))
            size = max(1, self._position - assignment.batch_start)
            assignment = msgspec.structs.replace(
                assignment, count=len(own), group_count=group_count, batch_count=size, batch_frac=group_count / size
            )
        return assignment, own


# --- recognizing a stream ----------------------------------------------------------------------------
# Recognizes a stream in a later run, by a running digest of all samples that a pass has read.
#
# The stream gets the same global random numbers as in that pass. The same summaries let the coordinator compare
# workers.


Mark: TypeAlias = dict[str, Any]
"""The digest of the first ``count`` samples, and whether the stream ``ends`` there."""

_CHUNK_SAMPLES = 256
"""Samples that are held, and summarized together."""

logger = logging.getLogger(__name__)

_RECENT_MARKS = 4
"""The loader reads fewer batches beyond a checkpoint's position. Earlier marks are kept at doubling distances."""
_DEADLINE_S = 20.0
"""The limit of a read that only compares."""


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


class StreamProbe:
    """The `DataProbe` of a stream.

    Its notes have the marks of three passes: the ``latest``, this attempt's ``first``, and the job's ``original``,
    which a new dataset object repeats even if its order depends on the epoch.
    """

    def __init__(self, stream: Iterable[Any]) -> None:
        self.is_started = False
        self._stream = stream
        self._notes: Notes = {}
        self._watched: WatchedStream | None = None
        self._skipped: dict[int, Mark] = {}
        """By count, the checkpoint's marks that a resumed pass has yet to reach."""
        self._on_other: Callable[[], None] = lambda: None

    def start(self) -> Notes:
        self.is_started = True
        return self._notes

    def watch(self, watched: WatchedStream, epoch: int) -> None:
        """Note a pass, if the job saves checkpoints."""
        if not self.is_started:
            return
        self._stream = watched.stream
        self._watched = watched
        self._skipped = {}
        noted = self._notes["latest"] = {"epoch": epoch, "size": watched.size, "marks": []}
        if self._notes.get("first", noted)["epoch"] == epoch:  # after a peek, an epoch begins again
            self._notes["first"] = noted
        watched.on_mark = partial(self._on_mark, watched, noted)

    def follow(self, saved: Notes, on_other: Callable[[Verdict], None], *, resumes: bool) -> None:
        watched = self._watched
        if watched is None or "latest" not in saved:
            on_other(Verdict.NEW)
            return
        noted = self._notes["first"] = self._notes["latest"]
        original = saved.get("original") or saved["first"]
        self._notes["original"] = original if original["epoch"] < noted["epoch"] else noted
        if resumes and saved["latest"]["epoch"] == noted["epoch"]:  # between two epochs, a stream may change
            marks = reversed(saved["latest"]["marks"])
            watched.stops = self._skipped = {mark["count"]: mark for mark in marks if mark["count"] <= watched.start}
            self._on_other = lambda: on_other(_explain(watched.stream, saved["latest"], noted))

    def compare(self, saved: Notes) -> Verdict:
        if "first" not in saved:
            return Verdict.NEW
        passes = {each["epoch"]: each for each in (saved.get("original"), saved["first"]) if each and each["marks"]}
        verdict = Verdict.UNKNOWN
        for noted in passes.values():
            if (verdict := _compare_pass(self._stream, noted)) is not Verdict.NEW:
                break
        return verdict

    def _on_mark(self, watched: WatchedStream, noted: Notes, mark: Mark) -> None:
        noted["states"] = watched.states
        marks = noted["marks"]
        marks.append(mark)
        at = len(marks) - _RECENT_MARKS - 1
        if at > 0 and marks[at]["count"] < 2 * marks[at - 1]["count"]:
            del marks[at]
        if self._skipped and watched is self._watched:
            expected = self._skipped.pop(mark["count"], mark)
            if not Digest.are_close(expected, mark) or (mark["ends"] and self._skipped):
                self._skipped = {}
                self._on_other()


def _explain(stream: Iterable[Any], old: Notes, new: Notes) -> Verdict:
    """The data is new if the stream repeats its present pass, but not the old one with that pass's random numbers."""
    repeats = _compare_pass(scratch_copy(stream), new) is Verdict.SAME
    return _compare_pass(scratch_copy(stream), old) if repeats else Verdict.UNKNOWN


def _compare_pass(stream: Iterable[Any], noted: Notes) -> Verdict:
    """Read a new pass as far as the noted one went, or until the deadline."""
    by_count = {mark["count"]: mark for mark in noted["marks"]}
    last = noted["marks"][-1]
    found: list[Mark] = []
    watched = WatchedStream(stream, size=noted["size"])
    watched.stops = {*by_count, last["count"] + 1}
    watched.on_mark = found.append
    is_late = threading.Event()

    def read() -> None:
        try:
            any(is_late.is_set() for _ in itertools.islice(watched, last["count"] + last["ends"]))
        except Exception as error:  # for example, its source is closed by now
            logger.info("cannot read the stream to compare it with the checkpoint's: %r", error)

    thread = threading.Thread(target=read, name="hpcps-compare", daemon=True)  # a blocked read cannot be interrupted
    with SharedRng(None):
        write_random(noted["states"])
        thread.start()
        thread.join(_DEADLINE_S)
        is_late.set()
        thread.join(_DEADLINE_S / 10)  # a stream that is only long stops at its next sample
    mark = next((each for each in found[::-1] if each["ends"] or each["count"] in watched.stops), None)
    if mark is None:
        return Verdict.UNKNOWN
    expected = last if mark["ends"] else by_count.get(mark["count"], last)
    if expected["count"] != mark["count"] or not Digest.are_close(expected, mark):
        return Verdict.NEW
    shows_values = mark["whole"] != Digest().describe()["whole"] or any(mark["sums"])
    return Verdict.SAME if shows_values else Verdict.UNKNOWN
