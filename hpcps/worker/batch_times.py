"""Turns the measured spans of batches into the times from which the coordinator learns a worker's speed.

The coordinator fits time to work, so whatever else changes a batch's time is removed here. A padded
batch is scaled to the usual width, and the script's work after the gradients enters as a
median of recent steps. A batch that cannot be corrected, as after a compilation, is reported with zero work, and fits
skip it. Spans are read late, once the device has finished them.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct, field

from hpcps.worker.padding import PaddedTime
from hpcps.worker.stopwatch import Span

__all__ = ["BatchTimes", "ShapeCost", "TimedBatch"]

_OVERHEAD_STEPS = 15
"""Steps over which the median of the script's overhead is taken, so that an evaluation does not show in it."""

MIN_COST_S = 0.1
"""A smaller extra time is not told apart from preemption by the OS. A compilation counts as at least this long."""

SLOW_FACTOR = 2.0
"""The first batch of a size is slow if it takes this many times as long as a normal one."""

NUM_SLOW_SIZES = 2
"""Consecutive new sizes whose first batch must be slow, because a single slow batch may be a stall."""


class TimedBatch(Struct, kw_only=True):
    """The measurements of one batch.

    Attributes:
        compute: the work up to each of its gradients.
        before: the size of the previous batch, and the work between that one's gradients and this batch.
        count: its samples.
        cost: their work, in units of a mean sample.
        features: the features from which costs are learned, if any.
        size: the size that determines its shapes, or 0.
        num_elems: elements of its inputs, padding included; 0: unknown.
        begins_step: it is the first of a step.
        is_repeat: it continues the previous batch, for another optimizer.
        has_compiled: the compiler made a graph during it.
        compute_s: the sum of ``compute``, once that has been read.
        overhead_s: the usual work after the gradients of such a batch.
    """

    compute: list[Span] = field(default_factory=list)
    before: tuple[int, Span] | None = None
    count: int = 0
    cost: float = 0.0
    features: tuple[float, ...] = ()
    size: int = 0
    num_elems: int = 0
    begins_step: bool = False
    is_repeat: bool = False
    has_compiled: bool = False
    compute_s: float = 0.0
    overhead_s: float = 0.0


class BatchTimes:
    """The batches of one worker since its last report.

    Attributes:
        unread: batches that the device may still be computing.
        num_features: reported for each batch.
        shape_cost: what a new local batch size costs.
        padded: what padding costs.
    """

    def __init__(self) -> None:
        self.num_features = 0
        self.shape_cost = ShapeCost()
        self.padded = PaddedTime()
        self.unread: list[TimedBatch] = []
        self._unreported: list[TimedBatch] = []
        self._overhead_s: deque[tuple[int, float]] = deque(maxlen=_OVERHEAD_STEPS)
        """For each recent step, the local batch size and the time per sample after the gradients: logging and so on."""
        self._open_samples = self._open_count = 0
        self._open_s = 0.0
        """Since the last step: all samples, those of the last batch, and that time, which includes only one step."""

    def read(self) -> float:
        """Read the spans of the added batches, which the device must have finished, and return their total time."""
        total_s = 0.0
        for batch in self.unread:
            batch.compute_s = sum(map(Span.seconds, batch.compute))
            if not batch.is_repeat:
                batch.overhead_s = self._usual_overhead_s(batch)
            if batch.count:
                self._keep(batch)
            total_s += batch.compute_s + batch.overhead_s
        self.unread.clear()
        return total_s

    def take(self) -> tuple[list[float], list[float]]:
        """Return the work and seconds of the batches that were read, interleaved, and their features.

        A batch that does not show the speed, because it compiled for example, has zero work.
        """
        timed: list[float] = []
        features: list[float] = []
        for batch in self._unreported:
            if batch.num_elems and not batch.has_compiled:
                width = batch.num_elems / batch.count
                batch.compute_s = self.padded.usual_s(batch.count, width, seconds=batch.compute_s)
            shows_speed = self.shape_cost.record(batch.size, batch.compute_s, has_compiled=batch.has_compiled)
            timed += [batch.cost if shows_speed else 0.0, batch.compute_s + batch.overhead_s]
            has_features = shows_speed and len(batch.features) == self.num_features
            features += batch.features if has_features else [0.0] * self.num_features
        self._unreported.clear()
        return timed, features

    def _keep(self, batch: TimedBatch) -> None:
        if not batch.is_repeat:
            self._unreported.append(batch)
        elif self._unreported:
            first = self._unreported[-1]
            first.compute_s += batch.compute_s
            first.has_compiled |= batch.has_compiled

    def _usual_overhead_s(self, batch: TimedBatch) -> float:
        if batch.before is not None:
            self._open_count = batch.before[0]
            self._open_samples += self._open_count
            self._open_s += batch.before[1].seconds()
        if self._open_samples and batch.begins_step:
            self._overhead_s.append((self._open_count, self._open_s / self._open_samples))
            self._open_samples = 0
            self._open_s = 0.0
        own = batch.count
        times_s = [s for count, s in self._overhead_s if count == own] or [s for _, s in self._overhead_s] or [0.0]
        return own * sorted(times_s)[(len(times_s) - 1) // 2]


class ShapeCost:
    """The cost of new shapes on one worker.

    A compilation is known from the compiler. Autotuning is inferred: the first batch of a size is much slower than the
    second. The latest new size decides, so the cost returns to 0 once the compiler has switched to dynamic shapes.

    Attributes:
        cost_s: extra time of the first batch of a new size; 0: negligible.
    """

    def __init__(self) -> None:
        self.cost_s = 0.0
        self._first_s: dict[int, float] = {}
        """By size: the time of its first batch, until the second has been compared with it, and then 0."""
        self._normal: tuple[int, float] | None = None
        """Size and time of the latest batch that was not the first of its size."""
        self._num_slow = 0

    def expect_compilation(self) -> None:
        """Assume that shapes are expensive until the first batch has run."""
        if not self._first_s:
            self.cost_s = MIN_COST_S

    def record(self, size: int, seconds: float, *, has_compiled: bool) -> bool:
        """Record a batch, and return whether its time shows the device's speed.

        Args:
            size: the local batch size; 0 if the shapes do not follow from it.
            seconds: its compute time.
            has_compiled: the compiler made a graph during it.
        """
        if size and size not in self._first_s:
            return self._record_first(size, seconds, has_compiled=has_compiled)
        if size and not has_compiled:
            first_s = self._first_s[size]
            self._first_s[size] = 0.0
            self._normal = (size, seconds)
            if first_s:
                self._num_slow = self._num_slow + 1 if _is_slow(first_s, seconds) else 0
                self.cost_s = first_s - seconds if self._num_slow >= NUM_SLOW_SIZES else 0.0
        return not has_compiled

    def _record_first(self, size: int, seconds: float, *, has_compiled: bool) -> bool:
        is_start = not self._first_s  # the first batch of a job is slow for many reasons
        self._first_s[size] = 0.0 if has_compiled or is_start else seconds
        normal_s = self._normal[1] * max(1.0, size / self._normal[0]) if self._normal is not None else seconds
        if has_compiled:
            self.cost_s = max(MIN_COST_S, seconds - normal_s)
        elif is_start:
            self.cost_s = 0.0
        return not (has_compiled or self.cost_s or _is_slow(seconds, normal_s))


def _is_slow(seconds: float, normal_s: float) -> bool:
    return seconds >= max(SLOW_FACTOR * normal_s, normal_s + MIN_COST_S)
