"""What a worker's batches and steps take, and what its script logs, until the coordinator hears of it."""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from hpcps.core.emulation import EmulatedDevice, Pace
from hpcps.core.events import StepEvent
from hpcps.protocol.control import BatchAssignment
from hpcps.telemetry.diagnosis import STEP_FIELDS
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.batch_work import BatchWork
from hpcps.worker.client import WorkerClient
from hpcps.worker.observer import Clock, Lag, MemoryMeter, Observer, Stopwatch

__all__ = ["StepMetrics", "RowUse"]

KEPT_BESIDES = 15
"""Steps whose median is the time that a script takes besides computing gradients: an evaluation does not show in it."""


@dataclass(slots=True)
class RowUse:
    """Rows of embedding tables that a script looked up, each once a batch, those of them that the worker had kept, and
    seconds that it waited for the others.
    """

    num_rows: int = 0
    num_kept: int = 0
    waited_s: float = 0.0


class StepMetrics:
    """Times and counts of one worker.

    Args:
        client: this worker's end.
        events: where the events of steps go.
        num_servers: servers whose links are watched.
        device: the emulated device, None: the real one.
    """

    def __init__(
        self, client: WorkerClient, events: EventLog, *, num_servers: int, device: EmulatedDevice | None
    ) -> None:
        self.epoch = 0
        self.num_steps = 0
        self.num_samples = 0
        self.order: BatchAssignment | None = None
        """The batch that the script trains on."""
        self.batch_weight = 1.0
        """Samples of the batch in the script's hands, also one that it does not train on."""
        self.emulates = device is not None
        self._client = client
        self._events = events
        self._timeline = client.channel.timeline
        self._device = device
        self._pace = Pace()
        self._observer = Observer(client.channel, num_servers=num_servers)
        self._timed: list[float] = []
        """Work and seconds of each batch, one after the other."""
        self._num_open = 0
        """The last of them, accumulated ones, that a device may still be at."""
        self._noted: BatchAssignment | None = None
        """The last batch whose samples were counted."""
        self._features: list[float] = []
        self._num_features = 0
        self._num_unreported = 0
        self._sums: dict[str, float] = {}
        self._weights: dict[str, float] = {}
        self._staleness = 0
        self._batch_began_s = self._step_ended_s = self._step_closed_s = time.monotonic()
        self._own = Stopwatch()
        """Of what this worker does by itself since the last gradient."""
        self._lag: Lag | None = None
        self._compute_s = 0.0
        """Up to the gradients of the batch at hand; 0: there are none yet."""
        self._besides_s: deque[float] = deque(maxlen=KEPT_BESIDES)
        """From there to the next batch, of the last steps: clipping, logging and the like."""
        self._is_first_batch = True
        self._step: dict[str, Any] = {}
        """Fields of the event of a step that some optimizers have made, and others have still to make."""
        self._last_step: list[float] = []
        self._stepped: set[int] = set()
        """Who made it."""
        self._step_compute_s = 0.0
        self._step_samples = self._step_batches = self._num_batches = 0
        self._batches_per_step = 1
        self._work: BatchWork | None = None
        self._beside: tuple[BatchAssignment | None, float, BatchWork | None] | None = None
        """What was at hand when the script took a batch of another loop."""
        self._group_work = self._group_samples = 0.0

    # --- the batch at hand -----------------------------------------------------------------------------

    @property
    def batch_work(self) -> float:
        """Work of the batch at hand: its samples, or their cost where samples have costs, in units of a mean sample."""
        if self._work is not None:
            return self._work.own
        return float(self.order.count) if self.order is not None else 0.0

    @property
    def place(self) -> float:
        """A number for the batch at hand, the same for all parts of one global batch."""
        order = self.order
        return float((order.epoch << 32) + order.index + 1) if order is not None else 0.0

    @property
    def sample_cost(self) -> float:
        """Mean cost of a sample of the group in this step, in units of a mean sample; 1 where costs are not known."""
        return self._group_work / self._group_samples if self._group_samples > 0 else 1.0

    def learn_costs(self, num_features: int) -> None:
        """Costs are learned from now on, from so many numbers a sample."""
        self._num_features = num_features
        self._features = [0.0] * (num_features * (len(self._timed) // 2))

    def watch_device(self, clock: Clock) -> None:
        """Gradients are computed on a device, which the host does not wait for."""
        self._lag = Lag(clock)

    def watch_memory(self, meter: MemoryMeter, num_failures: Callable[[], int] = lambda: 0) -> None:
        """Measure what batches need, so that no share outgrows this worker's memory.

        Args:
            meter: measures it.
            num_failures: how often there was too little so far.
        """
        self._observer.watch_memory(meter, num_failures)

    def forget_memory(self) -> None:
        """Batches so far were measured without the optimizer state, which is on this worker from now on."""
        self._observer.forget_peaks()

    def begin_epoch(self) -> None:
        """What the script did since the last batch is not a part of the next one."""
        self.catch_up()
        self._note_compute()
        self._is_first_batch = True

    def begin_batch(
        self, order: BatchAssignment, *, fetch_s: float, work: BatchWork | None = None, beside: bool = False
    ) -> None:
        """A batch to train on is in the script's hands.

        Args:
            order: what the batch is.
            fetch_s: what reading it took.
            work: what its samples cost; None: all cost the same.
            beside: the script has another one in its hands.
        """
        self._beside = (self.order, self.batch_weight, self._work) if beside else None
        self._note_compute()
        besides_s = self._own.take()
        if not self._is_first_batch:
            self._besides_s.append(besides_s)
        self._is_first_batch = False
        self._own.resume(fetch_s)
        self.order = order
        self.batch_weight = float(order.count)
        self._work = work
        if work is not None:
            self._group_work += work.group
            self._group_samples += order.group_count
        self._observer.begin_batch(order.count, alike=work is None)
        self._batch_began_s = time.monotonic() - fetch_s
        if self._lag is not None:
            self._lag.begin()

    def leave_batch(self) -> None:
        """The script left a loop: if it was beside another one, the batch of that one is at hand again."""
        if self._beside is not None:
            self.order, self.batch_weight, self._work = self._beside

    def leave_loops(self) -> None:
        """The script trains on, and on no batch of a loop."""
        self.begin_epoch()
        self.order, self.batch_weight, self._work = None, 1.0, None

    def miss_batch(self) -> None:
        """The script made no gradient of the batch at hand."""
        if self.order is not None:
            self._observer.miss_batch(self.order.count)

    # --- time ------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """What this worker does now is to wait for others."""
        self._own.pause()

    def resume(self) -> None:
        """Its script goes on."""
        self._own.resume()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """What happens inside is to wait for others, in the middle of a batch: no part of what the batch takes.

        A device that works by itself does so meanwhile, so there it is.
        """
        if self._lag is not None:
            yield
            return
        runs, began_s = self._own.runs, time.monotonic()
        self.pause()
        yield
        self._batch_began_s += time.monotonic() - began_s
        if runs:
            self.resume()

    def end_compute(self) -> None:
        """The gradients of this batch are there: the emulated device waits here, then this worker for others."""
        if self._device is not None and self.order is not None:  # fill the step up to the time of the stated device
            self._pace.fill(self._batch_began_s, self._device.seconds(self.num_steps + 1, self.batch_work))
        self.pause()
        self._compute_s += self._own.take()
        self._timeline.add("compute", max(self._batch_began_s, self._step_ended_s))
        if self._lag is not None:
            self._lag.end()
        if self.order is not None:
            self._observer.end_compute(self.order.count)

    def catch_up(self) -> float:
        """The device is through with all gradients too, or is waited for. Returns how far it was behind, in seconds."""
        behind = self._lag.take() if self._lag is not None and self._lag.is_open else []
        if not behind:
            return 0.0
        late_s, before_s = behind[-1], 0.0
        if self._num_open:  # what it was behind before is a part of the batches before
            before_s = behind[-2] if len(behind) > 1 else 0.0
            for back in range(self._num_open):
                self._timed[-1 - 2 * back] += before_s / self._num_open
            self._step_compute_s += before_s
            self._num_open = 0
        self._compute_s = max(0.0, self._compute_s + late_s - before_s)
        self._own.deduct(late_s)  # the script did something else meanwhile, or waited for it
        return late_s

    def end_step(
        self, part: int, *, num_parts: int, waited_s: float, exchange_s: float, staleness: int, rows: RowUse
    ) -> None:
        """An optimizer has made its step: what all make of one batch is one step, whose event comes with the last.

        Args:
            part: number of the optimizer.
            num_parts: how many there are.
            waited_s: seconds of the step in which the worker waited for others.
            exchange_s: those of them from the push to the end of the pull.
            staleness: versions that the model is behind.
            rows: what the step had of embedding tables.
        """
        now_s = time.monotonic()
        self.catch_up()
        self._note_compute()
        if part in self._stepped or self._step_batches:
            self.close_step()
        if not self._stepped:
            self.num_steps += 1
            self._step = {"epoch": self.epoch, "staleness": staleness}
        self._stepped.add(part)
        self.num_samples += self._step_samples
        self._staleness = max(self._staleness, staleness)
        self._step["staleness"] = max(self._step["staleness"], staleness)
        more: dict[str, float] = {
            "num_samples": self._step_samples,
            "compute_s": self._step_compute_s,
            "wait_s": waited_s,
            "step_s": now_s - self._step_ended_s,
            **self._client.compression.volume(),
        }
        if rows.num_rows:
            more |= {"num_rows": rows.num_rows, "num_kept_rows": rows.num_kept, "rows_wait_s": rows.waited_s}
        for name, value in more.items():
            self._step[name] = self._step.get(name, 0) + value
        self._num_batches += self._step_batches
        self._client.end_step(exchange_s=exchange_s, step_s=now_s - self._step_ended_s)
        self._step_ended_s = now_s
        self.resume()
        self._batches_per_step = max(self._batches_per_step, self._step_batches)
        self._step_samples, self._step_batches, self._step_compute_s = 0, 0, 0.0
        self._group_work = self._group_samples = 0.0
        if len(self._stepped) == num_parts:
            self.close_step()

    def close_step(self) -> None:
        """Nobody makes a step of the last batch any more: tell of it, if that was not done."""
        if self._stepped:
            event = StepEvent(step=self.num_steps, **self._step)
            self._events.write(event)
            self._last_step = [getattr(event, name) for name in STEP_FIELDS]
            self._observer.end_step(self._num_batches)
            self._timeline.add("step", self._step_closed_s, what=str(self.num_steps))
            self._step_closed_s = time.monotonic()
            self._client.traces.after_step(self.num_steps)
        self._stepped, self._num_batches = set(), 0

    def _note_compute(self) -> None:
        """The batch at hand is over, or has a step: add its samples and seconds to the step.

        A step may accumulate batches, and several optimizers may make a step each of one batch.
        """
        order, own_s = self.order, self._compute_s
        self._compute_s = 0.0
        if order is None or own_s == 0:
            return
        again, self._noted = order is self._noted, order
        if not again and self._besides_s:
            own_s += statistics.median(self._besides_s)
        self._step_compute_s += own_s
        if again:
            if order.count and self._timed:
                self._timed[-1] += own_s
            return
        self._step_samples += order.count
        self._step_batches += 1
        self._num_unreported += order.count
        if order.count:
            self._timed += [self.batch_work, own_s]
            self._num_open += self._lag is not None and self._lag.is_open
            known = self._work.features if self._work is not None else ()
            self._features += known or [0.0] * self._num_features

    # --- reports ---------------------------------------------------------------------------------------

    def log(self, values: Mapping[str, float]) -> None:
        """Note numbers of this step; means are weighted by samples."""
        for name, value in values.items():
            self._sums[name] = self._sums.get(name, 0.0) + self.batch_weight * value
            self._weights[name] = self._weights.get(name, 0.0) + self.batch_weight

    def take(self) -> dict[str, Any]:
        """What was measured since the last call, as fields of an ``AssignmentRequest``."""
        names, seen = list(self._sums), self._observer.take()
        num_closed = len(self._timed) // 2 - self._num_open
        timed, self._timed = self._timed[: 2 * num_closed], self._timed[2 * num_closed :]
        num_features = self._num_features * num_closed
        features, self._features = self._features[:num_features], self._features[num_features:]
        report = {
            "timed": timed,
            "features": features,
            "logged": names,
            "sums": [self._sums[name] for name in names],
            "weights": [self._weights[name] for name in names],
            "staleness": self._staleness,
            "num_samples": self._num_unreported,
            "sent_s": time.monotonic(),
            "step": self._last_step,
            "batches_per_step": self._batches_per_step,
            "link_s": seen.link_s,
            "links": seen.links,
            "max_samples": seen.max_samples,
        }
        self._sums, self._weights, self._num_unreported, self._staleness = {}, {}, 0, 0
        self._last_step = []
        return report
