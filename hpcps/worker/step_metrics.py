"""A worker's batch and step timings and the values that its script logs, held until they go to the coordinator."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from hpcps.core.events import StepEvent
from hpcps.core.pacing import REAL_DEVICE, Device
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.findings import STEP_FIELDS
from hpcps.worker.batch_times import BatchTimes, TimedBatch
from hpcps.worker.client import WorkerClient
from hpcps.worker.current_batch import CurrentBatch
from hpcps.worker.loader_use import LoaderUse
from hpcps.worker.observer import MemoryMeter, Observer
from hpcps.worker.stopwatch import Clock, Span, Stopwatch

__all__ = ["StepMetrics"]


class StepMetrics:
    """Timings and counters of one worker.

    Args:
        client: this worker's client.
        events: receives the step events.
        batch: the batch that is being timed.
        num_servers: servers whose links are monitored.
        device: sets the pace; its unit of work is a sample.

    Attributes:
        micro_batch: size of the micro-batches into which this worker splits its local batch; 0: it does not split it.
        last_compute_s: this worker's own time in the last step.
    """

    def __init__(
        self, client: WorkerClient, events: EventLog, batch: CurrentBatch, *, num_servers: int, device: Device | None
    ) -> None:
        self.epoch = 0
        self.num_steps = 0
        self.num_samples = 0
        self.micro_batch = 0
        self.last_compute_s = 0.0
        self.device = device or REAL_DEVICE
        self.emulates = self.device is not REAL_DEVICE
        self.loader_use = LoaderUse(batch)
        self._client = client
        self._events = events
        self._batch = batch
        self._timeline = client.channel.timeline
        self._observer = Observer(client.channel, num_servers=num_servers)
        self._times = BatchTimes()
        self._timed = TimedBatch()
        """The current batch, since it was last recorded."""
        self._count_graphs: Callable[[], int | None] = lambda: None
        self._num_graphs: int | None = None
        self._recorded: BatchAssignment | None = None
        """The last batch whose samples were counted."""
        self._num_unreported = 0
        self._sums: dict[str, float] = {}
        self._weights: dict[str, float] = {}
        self._staleness = 0
        self._batch_began_s = self._step_ended_s = self._step_closed_s = time.monotonic()
        self._busy = Stopwatch()
        """Time since the last gradient, without the waits for other ranks."""
        self._waits: list[Span] = []
        """The waits for other ranks, up to each gradient of the step."""
        self._wait_began_s = 0.0
        self._is_first_batch = True
        self._last_count = 0
        self._step: dict[str, Any] = {}
        """Fields of the step event, until the last optimizer has stepped."""
        self._last_event: StepEvent | None = None
        self._stepped: set[int] = set()
        """Optimizers that have contributed to ``_step``."""
        self._step_compute_s = 0.0
        self._step_samples = self._step_batches = self._num_batches = 0
        self._batches_per_step = 1
        self._group_work = self._group_samples = 0.0

    # --- batches ---------------------------------------------------------------------------------------

    @property
    def sample_cost(self) -> float:
        """The mean cost of the group's samples in this step, in units of a mean sample; 1 if costs are unknown."""
        return self._group_work / self._group_samples if self._group_samples > 0 else 1.0

    def learn_costs(self, num_features: int) -> None:
        """Report ``num_features`` features per batch from now on, from which the coordinator learns sample costs."""
        self._times.num_features = num_features

    def watch_device(self, clock: Clock) -> None:
        """Measure with a device's clock, because the host does not wait for the device's backward pass."""
        self._busy.use(clock)

    def watch_memory(self, meter: MemoryMeter, num_failures: Callable[[], int] = lambda: 0) -> None:
        """Measure the memory use of batches, so that no local batch size exceeds this worker's memory.

        Args:
            meter: measures it.
            num_failures: returns the number of out-of-memory errors so far.
        """
        self._observer.watch_memory(meter, num_failures)
        self._client.measures_memory = meter() is not None

    def watch_compiler(self, count_graphs: Callable[[], int | None]) -> None:
        """Exclude compilations from the speed. The function counts the graphs so far; None: no compiler is in use."""
        self._count_graphs = count_graphs

    def begin_epoch(self) -> None:
        """Exclude the time since the last batch from the next one."""
        self.sync_device()
        self.record_batch()
        self._is_first_batch = True

    def begin_batch(self, *, fetch_s: float, num_elems: int = 0, even_size: int = 0) -> None:
        """Start timing the current batch.

        Args:
            fetch_s: the time that reading it took.
            num_elems: elements of the model's inputs, padding included; 0: unknown.
            even_size: with ``num_elems``, the size that the batch would have without balancing.
        """
        assignment = self._batch.assignment
        work = self._batch.work
        assert assignment is not None
        overhead = self._busy.take()
        if not self._has_new_graphs() and self._last_count and not self._is_first_batch:
            self._timed.before = self._last_count, overhead
        self._is_first_batch = False
        self._last_count = assignment.count
        self.loader_use.begin_batch(len(self._client.group.workers))
        self._busy.resume(fetch_s)
        if work is not None:
            self._group_work += work.group
            self._group_samples += assignment.group_count
        if num_elems:
            self.add_inputs(num_elems)
        alike = work is None and not self.micro_batch
        width = num_elems / assignment.count if alike and assignment.count else 0.0
        self._observer.begin_batch(assignment.count, alike=alike, width=width, even_size=even_size)
        self._batch_began_s = time.monotonic() - fetch_s

    def add_inputs(self, num_elems: int) -> None:
        """Count the input elements of a further micro-batch of the current batch."""
        self._timed.num_elems += self.device.timed_elems(num_elems)

    def agree_on_width(self, num_samples: int, num_elems: int) -> None:
        """Pool the size of the first step's inputs, as the unit of work. Collective over the workers."""
        with self.waiting():
            rows = self._client.gather([num_samples, num_elems], "the other workers' first step")
        self._times.padded.begin(*rows.T.tolist())

    @property
    def ran_out_of_memory(self) -> bool:
        """True if a batch since the last report did not fit; the coordinator needs the new cap at once."""
        return self._observer.ran_out_of_memory

    def miss_batch(self) -> None:
        """Record that the script computed no gradient for the current batch."""
        if self._batch.assignment is not None and not self.micro_batch:
            self._observer.miss_batch(self._batch.assignment.count)

    # --- time ------------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Stop the clock while this worker waits for other ranks."""
        self._busy.pause()

    def resume(self) -> None:
        """Restart the clock when the script continues."""
        self._busy.resume()

    def begin_wait(self) -> bool:
        """Begin a wait of the host or the stream for other ranks. Returns False, and does nothing, during a pause."""
        if not self._busy.is_running:
            return False
        self._busy.pause()
        self._wait_began_s = time.monotonic()
        return True

    def end_wait(self) -> None:
        """End the wait that `begin_wait` has begun."""
        self._batch_began_s += time.monotonic() - self._wait_began_s  # an emulated device does not compute meanwhile
        self._busy.resume()

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Exclude a wait for other ranks from the batch's time. What a device computes meanwhile still counts."""
        has_begun = self.begin_wait()
        try:
            yield
        finally:
            if has_begun:
                self.end_wait()

    def waited_s(self) -> float:
        """Return the time of all pauses in this step, after `sync_device`.

        On a device, those after the last gradient count for the next step, because reading them now would block.
        """
        if self._busy.clock is None:
            self._waits.append(self._busy.take_waits())
        return sum(span.seconds() for span in self._waits)

    def end_micro_batch(self, done_samples: int) -> Span:
        """Record that the gradients of so many samples of the batch are computed; return the work since the last."""
        self._pace(done_samples)
        self._timed.compute.append(self._busy.take())
        return self._timed.compute[-1]

    def end_compute(self) -> None:
        """Record that the gradients are computed, and pause. An emulated device sleeps first."""
        if self.emulates and self._batch.assignment is not None:
            self._pace(self._batch.cost)
        self._timed.compute.append(self._busy.finish())
        self._waits.append(self._busy.take_waits())
        self._timed.has_compiled |= self._has_new_graphs()
        self.loader_use.note_gradient()
        self._timeline.add("compute", max(self._batch_began_s, self._step_ended_s))
        if self._batch.assignment is not None:
            self._observer.end_compute(self._batch.assignment.count)

    def begin_update(self) -> None:
        """Pause for a step. The time since the gradients counts for their batch, unless the step has several."""
        self._busy.pause()
        # On a device it counts as overhead, because reading it in this step would need another wait.
        if self._timed.compute and not self._step_batches and self._busy.clock is None:
            self._timed.compute.append(self._busy.take())

    def sync_device(self) -> float:
        """Wait for the device to finish all gradients, and return how many seconds it lagged behind the host."""
        lag_s = self._busy.sync()
        self._read_times()
        return lag_s

    def end_step(
        self,
        optimizer_index: int,
        *,
        num_optimizers: int,
        waited_s: float,
        staleness: int,
        fields: Mapping[str, float],
    ) -> None:
        """Record an optimizer's step. The steps of all optimizers on one batch form one event.

        Args:
            optimizer_index: the optimizer that stepped.
            num_optimizers: the number of optimizers of the job.
            waited_s: time that the worker waited for other ranks.
            staleness: versions that the model is behind.
            fields: further fields of the event, which are summed over the optimizers.
        """
        now_s = time.monotonic()
        self.sync_device()
        self.record_batch()
        if self._stepped and (optimizer_index in self._stepped or self._step_batches):
            self.close_step()
        step = {
            "num_samples": self._step_samples,
            "compute_s": self._step_compute_s,
            "wait_s": waited_s,
            "step_s": now_s - self._step_ended_s,
            **self._client.compression.volume(),
            **fields,
        }
        if self._stepped:
            self._step |= {name: self._step.get(name, 0) + value for name, value in step.items()}
            self._step["staleness"] = max(self._step["staleness"], staleness)
        else:
            self.num_steps += 1
            self._step = {"epoch": self.epoch, "staleness": staleness, **step}
        self._stepped.add(optimizer_index)
        self.num_samples += self._step_samples
        self._staleness = max(self._staleness, staleness)
        self._num_batches += self._step_batches
        self._client.compression.end_step()
        self._step_ended_s = now_s
        self._waits.clear()
        self._busy.resume()
        self._batches_per_step = max(self._batches_per_step, self._step_batches)
        self._step_samples = 0
        self._step_batches = 0
        self.last_compute_s = self._step_compute_s
        self._step_compute_s = 0.0
        self._group_work = self._group_samples = 0.0
        if len(self._stepped) == num_optimizers:
            self.close_step()

    def close_step(self) -> None:
        """Write the event of the last step, unless it is already written."""
        if self._stepped:
            self._last_event = StepEvent(step=self.num_steps, **self._step)
            self._events.write(self._last_event)
            self._observer.end_step(self._num_batches)
            if self.num_steps == 1:
                self._observer.reset_peaks()  # they lack the optimizer state
            self._timeline.add("step", self._step_closed_s, what=str(self.num_steps))
            self._step_closed_s = time.monotonic()
            self._client.traces.after_step(self.num_steps)
        self._stepped = set()
        self._num_batches = 0

    def record_batch(self) -> None:
        """Add the current batch's samples and time to the step, when the batch ends or an optimizer steps.

        A step may accumulate several batches, and several optimizers may step on one batch.
        """
        assignment = self._batch.assignment
        work = self._batch.work
        timed = self._timed
        if not timed.compute:
            timed.before = None
            timed.num_elems = 0
            return
        self._timed = TimedBatch()
        if assignment is None:
            return
        timed.count = assignment.count
        timed.cost = self._batch.cost
        timed.features = work.features if work is not None else ()
        timed.size = assignment.count if work is None and not self.micro_batch else 0
        timed.begins_step = not self._step_batches
        timed.is_repeat = assignment is self._recorded
        self._recorded = assignment
        self._times.unread.append(timed)
        self._read_times()
        if not timed.is_repeat:
            self._step_samples += assignment.count
            self._step_batches += 1
            self._num_unreported += assignment.count

    # --- reports ---------------------------------------------------------------------------------------

    def log(self, values: Mapping[str, float]) -> None:
        """Add logged values to their sample-weighted means."""
        for name, value in values.items():
            self._sums[name] = self._sums.get(name, 0.0) + self._batch.weight * value
            self._weights[name] = self._weights.get(name, 0.0) + self._batch.weight

    def take(self) -> dict[str, Any]:
        """Return the measurements since the last call, as fields of a ``StepReport``."""
        names = list(self._sums)
        observed = self._observer.take(has_stepped=self.num_steps > 0)
        if self._count_graphs() is not None:
            self._times.shape_cost.expect_compilation()
        timed, features = self._times.take()
        report = {
            "timed": timed,
            "features": features,
            "logged": names,
            "sums": [self._sums[name] for name in names],
            "weights": [self._weights[name] for name in names],
            "staleness": self._staleness,
            "num_samples": self._num_unreported,
            "sent_s": time.monotonic(),
            "step": [getattr(self._last_event, name) for name in STEP_FIELDS] if self._last_event else [],
            "batches_per_step": self._batches_per_step,
            "merge_wait_s": self._client.merge_wait_s,
            **observed._asdict(),
            "shape_cost_s": self._times.shape_cost.cost_s,
            "micro_batch": self.micro_batch,
        }
        self._sums = {}
        self._weights = {}
        self._num_unreported = 0
        self._staleness = 0
        self._last_event = None
        self._client.merge_wait_s = 0.0
        return report

    def _pace(self, cost: float) -> None:
        self.device.pace(self.num_steps + 1, cost, began_s=self._batch_began_s)

    def _read_times(self) -> None:
        if self._times.unread and not self._busy.is_behind:
            self._step_compute_s += self._times.read()

    def _has_new_graphs(self) -> bool:
        before = self._num_graphs
        self._num_graphs = self._count_graphs()
        return (self._num_graphs or 0) > (before or 0)
