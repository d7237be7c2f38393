"""``Job``: a training script's handle on the distributed job."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import TYPE_CHECKING, Any

from hpcps.checkpoint.client import CheckpointClient
from hpcps.core.config import RunConfig
from hpcps.core.events import SummaryEvent
from hpcps.core.layout import Roles
from hpcps.core.paths import absolute_path
from hpcps.errors import ConfigError, DataError
from hpcps.runtime.interpreter import exit_code
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.interfaces import Stepper
from hpcps.worker.training_loop import TrainingLoop

if TYPE_CHECKING:
    import torch

__all__ = ["Job"]


class Job:
    """A worker's handle on the distributed job. ``hpcps.init()`` returns it; scripts do not construct it.

    Use it as a context manager: leaving the block closes the job, and an uncaught exception aborts all ranks. A method
    that is "collective" must be called by all workers at the same point of the script.

    Attributes:
        device: the torch device for this worker's model, such as ``"cuda:0"``.

    Example:
        with hpcps.init() as job:
            model = torch.nn.Linear(20, 2).to(job.device)
            optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
            loader = ht.DistributedLoader(dataset, 64, job)
            for epoch in job.epochs(3):
                for x, y in loader:
                    optimizer.zero_grad()
                    loss = torch.nn.functional.cross_entropy(model(x.to(job.device)), y.to(job.device))
                    loss.backward()
                    optimizer.step()
                    job.log(loss=loss)
    """

    def __init__(
        self,
        loop: TrainingLoop,
        *,
        events: EventLog,
        device: str,
        close: Callable[[], None],
        abort: Callable[[BaseException], None],
    ) -> None:
        self.loop = loop
        self.device = device
        self._events = events
        self._close = close  # frees the channel and the logs; collective over all ranks
        self._abort = abort  # ends all ranks after an error
        self._closed = False
        self.checkpoints = CheckpointClient(loop, close_job=self.close)
        self._sync_metrics()

    # --- identity --------------------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """This worker's MPI world rank."""
        return self.loop.worker.rank

    @property
    def num_workers(self) -> int:
        """The number of workers, which excludes servers."""
        return self.loop.worker.num_workers

    @property
    def worker_index(self) -> int:
        """This worker's index among the workers, from 0."""
        return self.loop.worker.worker_index

    @property
    def is_first(self) -> bool:
        """True on worker 0. Use it for what only one worker should do, such as printing or saving the model."""
        return self.worker_index == 0

    @property
    def num_steps(self) -> int:
        """This worker's optimizer steps so far. The steps of several optimizers on one batch count as one."""
        self.checkpoints.knows_position = True
        return self.loop.metrics.num_steps

    @property
    def clock(self) -> int:
        """The step count of this worker's sync group. Unlike ``num_steps``, it is equal on all members.

        A regrouping advances it to the count of the fastest worker. Use it to stop at the same step on all members.
        """
        return self.num_steps + self.loop.client.num_skipped_steps

    @property
    def num_samples(self) -> int:
        """The samples in this worker's optimizer steps so far."""
        return self.loop.metrics.num_samples

    @property
    def epoch(self) -> int:
        """The current epoch of `epochs`, from 0; after the loop, the next one. Assign it to start at another number."""
        self.checkpoints.knows_position = True
        return self.loop.metrics.epoch

    @epoch.setter
    def epoch(self, number: int) -> None:
        self.loop.metrics.epoch = self.loop.num_epochs = number

    @property
    def config(self) -> RunConfig:
        """The run's settings, read-only, such as ``job.config.sync_mode``."""
        return self.loop.worker.config

    @property
    def roles(self) -> Roles:
        """The world ranks of the servers and of the workers, as ``roles.servers`` and ``roles.workers``."""
        return self.loop.worker.roles

    # --- training --------------------------------------------------------------------------------------

    def epochs(self, count: int) -> Iterator[int]:
        """Yield epoch numbers like ``range(count)``, starting at the saved epoch when the job resumes.

        After the last epoch it calls `finish`, so every worker holds the same final parameters. A loop that the script
        has left early stays finished when the job resumes.

        Args:
            count: the number of epochs, 0 or more.

        Raises:
            DataError: the checkpoint directory has completed these epochs, but on other data.
        """
        if count < 0:
            raise DataError(f"cannot run {count} epochs; need 0 or more; change the argument of job.epochs")
        metrics = self.loop.metrics
        first = self.loop.num_epochs
        self.checkpoints.begin_script_loop(count)
        try:
            for number in range(max(first, metrics.epoch), self.loop.num_epochs):
                self.checkpoints.before_script_epoch(number)
                yield number
                metrics.epoch = number + 1
                if self.loop.stepper is not None and metrics.epoch < self.loop.num_epochs:
                    self.loop.stepper.meet("ends an epoch")
        except GeneratorExit:  # the script left the loop
            self.checkpoints.leave_script_loop()
            raise
        self.finish()

    def checkpoint(
        self,
        folder: str = "",
        *,
        every: str | int = "",
        keep: int = 0,
        keep_best: str = "",
        start_from: str = "",
        **kept: Any,
    ) -> bool:
        """Save checkpoints periodically, and resume from the latest one if the directory has any.

        Collective. Call it once, after creating model and optimizer and before the first epoch. Command-line flags
        override ``folder``, ``every``, ``keep``, ``keep_best`` and ``start_from``.

        Args:
            folder: the checkpoint directory, shared by all servers. Without one, nothing is saved.
            every: the interval: a time such as ``10min``, or a number of global batches.
            keep: how many of the latest checkpoints are kept.
            keep_best: ``min:NAME`` or ``max:NAME``, for a value that the script passes to `log` after the last step of
                an epoch. The best epoch is saved, kept, and linked as ``best`` in the directory.
            start_from: a checkpoint, checkpoint directory or export of another job. Tensors and tables whose names
                and shapes match are loaded, and a checkpoint also supplies their optimizer state. Training starts at
                epoch 0. Ignored if this job resumes from its own checkpoint.
            kept: further state to save, by name: objects with ``state_dict`` and ``load_state_dict``, such as a
                scheduler, a scaler or a model average; random number generators; tensors, lists and dicts.

        Returns:
            Whether the job resumed from a checkpoint of its own.

        Raises:
            ConfigError: the latest checkpoint has another model, schedule or hyperparameters, there is no optimizer
                yet, or the directory or ``start_from`` is not usable.
        """
        if self.loop.stepper is None:
            raise ConfigError(
                "cannot save the job: there is no DistributedOptimizer yet; write job.checkpoint(...) after it is made"
            )
        wanted = {"every": str(every), "keep": keep, "keep_best": keep_best, "start_from": absolute_path(start_from)}
        self.checkpoints.configure(folder, kept, wanted)
        return self.checkpoints.resume()

    def autocast(self) -> AbstractContextManager[object]:
        """Return a ``torch.autocast`` context for the dtype that is fastest on this worker's device.

        Each worker picks its own dtype unless ``--precision`` sets one. Compute gradients with ``job.backward(loss)``.
        """
        return self._stepper("autocast").autocast()

    def backward(self, loss: Any, **options: Any) -> None:
        """Run ``loss.backward(**options)``, with loss scaling if this worker's dtype needs it.

        If the scaled gradient overflows, only this worker's contribution to the step is discarded.
        """
        self._stepper("backward").backward(loss, **options)

    def _stepper(self, name: str) -> Stepper:
        if self.loop.stepper is None:
            raise ConfigError(
                f"cannot use job.{name}: there is no DistributedOptimizer yet; make it before the training loop"
            )
        return self.loop.stepper

    def log(self, **values: object) -> None:
        """Log values of this step. They are reported as means weighted by samples.

        Args:
            values: numbers or one-element tensors by name, for example ``loss=loss``.
        """
        numbers = {name: _number(value) for name, value in values.items()}
        self.loop.metrics.log(numbers)
        self.checkpoints.note_logged(numbers)

    def summary(self, **values: float) -> None:
        """Write final results to the event log, and print them in one line on the calling worker."""
        self._events.write(SummaryEvent(values={name: float(value) for name, value in values.items()}))
        line = ", ".join(f"{name} {value:.{0 if float(value).is_integer() else 4}f}" for name, value in values.items())
        logging.getLogger("hpcps.summary").info("%s", line)
        sys.stderr.write(f"hpcps: {line}\n")

    def sum(self, value: object) -> float:
        """Return the sum of a number over all workers; the sum of ints is an int. Collective."""
        total = float(self.loop.gather([_number(value)]).sum())
        self.loop.batch.has_summed = True
        item = getattr(value, "item", None)
        return int(total) if isinstance(item() if item is not None else value, int) else total

    def mean(self, value: object, weight: float = 1.0) -> float:
        """Return the weighted mean of a number over all workers, or nan if all weights are 0. Collective."""
        total = self.loop.gather([_number(value) * weight if weight else 0.0, weight])
        return float(total[:, 0].sum() / total[:, 1].sum()) if total[:, 1].any() else float("nan")

    def gather(self, values: object) -> torch.Tensor:
        """Return the values of all workers, concatenated along the first dimension in worker order. Collective.

        The result has the dtype and the device of the values. Equally long inputs, such as scores and labels, stay
        aligned. It is differentiable, so a loss can compare the samples of the whole global batch; all workers must
        then run backward through it.

        Args:
            values: a tensor, an array or a number; or a list of those, such as one tensor per batch. Lengths may differ
                between workers, and a list may be empty.

        Raises:
            DataError: the shapes differ after the first dimension.
        """
        from hpcps.engine.metrics.gather import gather_tensors

        return gather_tensors(self.loop, values, device=self.device)

    def any(self, flag: object) -> bool:
        """Return True if the flag is true on any worker, e.g. to leave a loop at the same batch. Collective."""
        return bool(self.loop.gather([bool(flag)]).any())

    def _sync_metrics(self) -> None:
        """Let this thread's torchmetrics objects use the job while it is open."""
        from hpcps.engine.metrics.metric_sync import sync_metrics_over

        sync_metrics_over(None if self._closed else self.loop)

    def barrier(self) -> None:
        """Wait for all workers. Collective."""
        self.loop.join_loads()
        self.loop.before_collective("waits at a barrier")
        self.loop.client.barrier()

    def use_servers(self, servers: Sequence[int]) -> None:
        """Restrict the model to these servers. Shards migrate to them while training continues.

        Call it on one worker only. Tensors that a ``sharding`` function pinned to a server stay there.

        Args:
            servers: distinct server indices, from 0; at least one.

        Raises:
            ConfigError: a server does not exist, the servers lack memory for all shards, or migration is off.
        """
        self.loop.client.use_servers(servers)

    # --- shutdown --------------------------------------------------------------------------------------

    def finish(self) -> None:
        """End training: give every worker the final parameters, and save a checkpoint if enabled. Collective."""
        self.checkpoints.finish()

    def close(self) -> None:
        """Leave the job. Collective over all ranks; a second call does nothing.

        If the job has a checkpoint directory, it first saves the model as the script has left it, unless the newest
        checkpoint holds that already.

        Raises:
            StorageError: the model is in no checkpoint.
            DataError: the job had finished in an earlier run, and its data has changed or cannot be compared.
        """
        if not self._closed:
            self._closed = True
            self._sync_metrics()
            failure = self.checkpoints.close()
            self.loop.close()
            self._close()
            if failure is not None:
                raise failure
            self.checkpoints.data.check_finished()  # may read a stream, for which no rank should wait

    def __enter__(self) -> Job:
        self._sync_metrics()  # the block may run in another thread
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and exit_code(error):
            self._events.close()
            self._abort(error)
        else:
            self.close()


def _number(value: object) -> float:
    """Convert a number or a one-element tensor to a float."""
    detach = getattr(value, "detach", None)
    numel = getattr(value, "numel", None)
    if numel is not None and numel() != 1:
        raise DataError(f"cannot take a tensor of {numel()} elements: need one number; give each by itself")
    return float(detach() if detach is not None else value)  # type: ignore[arg-type]
