"""Times the batches and steps of a DDP script, and reports them to the coordinator.

Its assignments only propose how many samples this worker should compute, so DDP scripts and native scripts use the same
estimate of speeds.

With their waits, all workers would seem equally slow. So the clock stops for every wait for another rank.
``engine/intercept/wait_patches.py`` reports those that begin in Python. DDP waits for its all-reduce in a callback at
the end of backward, so callbacks around that one stop and start the clock. The patches for sharded models report each
layer's waits for its parameters and for the reduction of its gradients.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from hpcps.ddp.gradients.models import Model
from hpcps.engine.device.devices import DeviceClock, memory_meter, oom_counter
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.wait_patches import unwatch_waits, watch_waits
from hpcps.engine.nested import tensors_in
from hpcps.protocol.batch_messages import PROMPT_BATCHES, STREAM_SAMPLES, BatchAssignment
from hpcps.worker.context import WorkerContext
from hpcps.worker.epoch import Epoch
from hpcps.worker.stopwatch import Span
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["AssignmentClient", "LoaderSize", "MicroBatch", "StepTime", "Timing"]

_NESTING_STEPS = 3
"""Steps after which a model without nested backward passes is spared the hooks that look for them."""


class LoaderSize(NamedTuple):
    """The batches of a loader; ``num_batches`` is 0 if unknown."""

    global_batch: int
    num_batches: int = 0
    is_balanced: bool = False


class StepTime(NamedTuple):
    """The sizes of the batches that a worker has drawn for a step, and its time per computed sample."""

    sizes: list[int]
    sample_s: float


@dataclass(slots=True, kw_only=True)
class MicroBatch:
    """A whole micro-batch in this worker's step, which the session times as one batch.

    Attributes:
        step: the same object for all micro-batches of a step.
        size: its samples.
        step_samples: samples of all the worker's micro-batches in the step.
        done_samples: samples of its micro-batches up to and including this one.
        is_last: its backward pass reduces the gradient.
        shape: the loader size of the step of all workers; None in the first step.
        work: the timed spans up to the end of each of its backward passes.
        has_synced: one of them has reduced a gradient.
        inputs: in the first step, the arguments of its latest forward pass.
    """

    step: object
    size: int
    step_samples: int
    done_samples: int
    is_last: bool
    shape: LoaderSize | None
    work: list[Span] = field(default_factory=list)
    has_synced: bool = False
    inputs: Any = None

    def end_backward(self, work: Span, *, synced: bool) -> None:
        """Run at the end of a backward pass, with the work since the end of the previous one."""
        self.work.append(work)
        self.has_synced |= synced


class Timing:
    """The timing of one worker's script.

    Attributes:
        num_batches: batches that have begun.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.num_batches = 0
        self._worker = worker
        self._metrics = worker.metrics
        self._step_samples = 0
        self._num_elems = 0
        # A probe needs absolute times, and training needs their ratios.
        self._pools_width = worker.num_workers > 1 and not worker.config.capacity.purpose.stops_script
        self._sizes: list[int] = []
        self._passes = [0, 0]
        """The samples and input elements of all forward passes on the current batch."""
        self._last_size = 0
        self._batch_elems = 0
        self._timed_elems = 0
        self._unrounded = 0.0
        self._clock: DeviceClock | None = None
        self._stream: object = None
        """The one that the script trains on."""
        self._nesting_hooks: list[RemovableHandle] = []
        self._nesting_until = 0
        self._graph_task = -1

    def add_model(self, model: Model) -> None:
        """Watch a model's device and backward passes."""
        if model.device.type != "cpu" and self._clock is None:
            self._clock = DeviceClock(model.device)
            self._metrics.watch_device(self._clock)
            if self._worker.client.measures_memory:
                self._metrics.watch_memory(memory_meter(str(model.device)), oom_counter(str(model.device)))
        if not isinstance(model, DistributedDataParallel):
            return
        trained: list[Any] = [param for param in model.parameters() if param.requires_grad]
        self._nesting_hooks += [param.register_post_accumulate_grad_hook(self._on_gradient) for param in trained]
        self._nesting_until = self._metrics.num_steps + _NESTING_STEPS

    def begin_batch(self, size: int, inputs: object, *, size_ratio: float) -> None:
        """Run before the first forward pass on a batch, of which this worker expects to compute ``size_ratio``."""
        self._passes = [0, 0]
        self._batch_elems = _num_elems(inputs)
        count = max(1, round(size * size_ratio))
        self._timed_elems = self._batch_elems * count // size
        even_size = max(size, self._last_size)  # the last batch of an epoch may be short
        self._last_size = size
        self._sizes.append(size)
        self._begin(count, self._timed_elems, micro_batch=0, even_size=even_size)

    def add_pass(self, size: int, inputs: object) -> None:
        """Run before each forward pass on that batch."""
        self._passes[0] += size
        self._passes[1] += _num_elems(inputs)

    def end_batch(self, gained_samples: float, gained_elems: float) -> float:
        """Count what has moved in those passes, and return the samples that it has computed over those drawn."""
        size = self._sizes[-1]
        self._unrounded += size * (1 + gained_samples / self._passes[0])
        count = max(1, round(self._unrounded))
        self._unrounded -= count
        num_elems = round(self._batch_elems * (1 + gained_elems / max(1, self._passes[1])))
        self._metrics.add_inputs(num_elems - self._timed_elems)
        self._worker.batch.set(_assignment(self.num_batches, count, self._worker.num_workers), None, nested=False)
        self._step_samples += count
        self._num_elems += num_elems
        return count / size

    def begin_micro_batch(self, step_samples: int, size: int, inputs: object, *, is_first: bool) -> None:
        """Run before the first forward pass on a whole micro-batch. Those of a step are timed as one batch."""
        num_elems = _num_elems(inputs)
        self._num_elems += num_elems
        if is_first:
            self._sizes.append(step_samples)
            self._step_samples += step_samples
            self._begin(step_samples, num_elems, micro_batch=size, even_size=0)
        else:
            self._metrics.add_inputs(num_elems)
            self._metrics.resume()

    def _begin(self, count: int, num_elems: int, *, micro_batch: int, even_size: int) -> None:
        self.num_batches += 1
        self._metrics.micro_batch = micro_batch
        self._metrics.record_batch()
        self._worker.batch.set(_assignment(self.num_batches, count, self._worker.num_workers), None, nested=False)
        self._metrics.begin_batch(fetch_s=0.0, num_elems=num_elems, even_size=even_size)

    def begin_forward(self, *, uses_join: bool) -> None:
        """Run last before a training forward pass."""
        watch_waits(self)
        self._pools_width &= not uses_join  # another worker may have no batch
        if self._clock is not None:
            self._stream = self._clock.stream()

    def begin_wait(self) -> bool:
        """Stop the clock for a collective, unless it is on a side stream, beside which training continues."""
        return (self._clock is None or self._clock.stream() == self._stream) and self._metrics.begin_wait()

    @uncompiled
    def end_wait(self) -> None:
        """Start the clock again."""
        self._metrics.end_wait()

    def end_compute(self) -> None:
        """Run at the end of backward, before any wait for the reduction."""
        self._metrics.end_compute()
        if torch._C._current_graph_task_id() != -1:
            _after_queued_callbacks(self._resume)

    def wait_for_emulated(self) -> None:
        """Wait for slower emulated devices, whose time DDP's all-reduce has not seen. Collective over the workers."""
        client = self._worker.client
        self._metrics.device.after_all_reduce(lambda: client.wait_for_workers("the other workers' gradients"))

    def end_step(self) -> StepTime:
        """Run after DDP's own end of backward. The first call is collective."""
        metrics = self._metrics
        metrics.sync_device()
        metrics.end_step(0, num_optimizers=1, waited_s=metrics.waited_s(), staleness=0, fields={})
        if self._pools_width:
            self._pools_width = False
            metrics.agree_on_width(self._step_samples, self._num_elems)
        while self._nesting_hooks and metrics.num_steps >= self._nesting_until:
            self._nesting_hooks.pop().remove()
        step = StepTime(self._sizes, metrics.last_compute_s / max(1, self._step_samples))
        self._sizes = []
        self._step_samples = 0
        return step

    def close(self) -> None:
        """Stop timing."""
        unwatch_waits(self)

    @uncompiled
    def _resume(self) -> None:
        self._metrics.resume()

    @uncompiled
    def _on_gradient(self, _: torch.Tensor) -> None:
        graph_task = torch._C._current_graph_task_id()
        if graph_task != self._graph_task:
            self._graph_task = graph_task
            _after_queued_callbacks(self._end_graph_task)

    @uncompiled
    def _end_graph_task(self) -> None:
        """With reentrant checkpointing, DDP waits at the end of the nested pass that has made the last gradient."""
        if torch._C._current_autograd_node() is not None:
            self._nesting_hooks.clear()  # they stay registered
            if self.begin_wait():
                _after_queued_callbacks(self.end_wait)


class AssignmentClient:
    """Reports the batches to the coordinator, and gets its proposals. All workers must make the same calls.

    Attributes:
        shape: the loader size of the latest batch; None before the first.
    """

    def __init__(self, loop: TrainingLoop) -> None:
        self.shape: LoaderSize | None = None
        self._size = 0
        self._num_batches = 0
        self._loop = loop
        self._first_step: tuple[int, int, int] | None = None
        """Of the first step that `count_step` has seen: all workers' samples, the batches of one, and the loader's."""
        self._num_due = 0
        """Batches of the current step that `count_batch` may count."""
        self._num_counted = 0
        self._loaders: dict[LoaderSize, int] = {}
        self._epochs: dict[LoaderSize, Epoch] = {}

    @property
    def proposal(self) -> int:
        """The local batch size that the coordinator proposes for `shape`; 0 before the first batch.

        At the start of a job it is the one that follows the latest `advance`, so that a straggler is relieved one step
        sooner.
        """
        if self.shape is None or not self.shape.is_balanced or self._num_batches > PROMPT_BATCHES:
            return self._size
        upcoming = self._loop.wait_assignment(self._epochs[self.shape])
        return self._size if upcoming.end else upcoming.count

    def count_batch(self) -> None:
        """Count a batch that does not end its step. Workers may differ in their number."""
        if self.shape is not None and self._num_counted + 1 < self._num_due:
            self._num_counted += 1
            self.advance(self.shape)

    def count_step(self, sizes: list[int], *, loader_length: int, is_balanced: bool) -> None:
        """Count a step with batches of these sizes. All steps count as the first one. Collective over the workers."""
        if self._first_step is None:
            row = [max(1, sum(sizes)), max(1, len(sizes)), loader_length]
            samples, counts, lengths = self._loop.client.gather(row, "the other workers' batch sizes").T
            self._first_step = int(samples.sum()), int(counts.min()), int(lengths.min())
        num_samples, num_batches, length = self._first_step
        self._num_due = num_batches if is_balanced else 1
        per_epoch = length if is_balanced else -(-length // num_batches)
        for _ in range(max(1, self._num_due - self._num_counted)):
            self.advance(LoaderSize(num_samples // self._num_due, per_epoch, is_balanced))
        self._num_counted = 0

    def advance(self, shape: LoaderSize) -> None:
        """Count a batch, report the measurements, and take the next proposal."""
        loop = self._loop
        if shape != self.shape:
            if self.shape is not None:
                loop.exit_loop(self._epochs[self.shape])
            self.shape = shape
            self._begin_epoch(shape)
        while (assignment := loop.wait_assignment(self._epochs[shape])).end:
            loop.end_epoch(self._epochs[shape])
            self._begin_epoch(shape)
        epoch = self._epochs[shape]
        epoch.num_assigned = epoch.num_done = epoch.num_yielded = assignment.index + 1
        loop.look_ahead(epoch, depth=1)
        self._size = assignment.count
        self._num_batches += 1
        loop.adopt(assignment)
        for hook in loop.hooks:
            hook.before_batch(assignment)

    def _begin_epoch(self, shape: LoaderSize) -> None:
        loop = self._loop
        if shape not in self._loaders:
            num_samples = shape.global_batch * shape.num_batches or STREAM_SAMPLES
            self._loaders[shape] = loop.open_loader(
                num_samples, shape.global_batch, trains=True, is_even=not shape.is_balanced, is_script=True
            )
        epoch = loop.begin_epoch(self._loaders[shape], self._epochs.get(shape), trains=True, lookahead=0)
        self._epochs[shape] = epoch
        loop.metrics.epoch = epoch.number
        loop.look_ahead(epoch, depth=1)


def _num_elems(inputs: object) -> int:
    return sum(tensor.numel() for tensor in tensors_in(inputs))


def _after_queued_callbacks(callback: Callable[[], None]) -> None:
    """Run a callback at the end of the innermost backward pass."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def _assignment(index: int, size: int, num_workers: int) -> BatchAssignment:
    """Describe a batch for the step metrics."""
    return BatchAssignment(loader=0, epoch=0, index=index, count=size, group_count=size * num_workers, batch_frac=1.0)
