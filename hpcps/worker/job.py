"""What a training script holds: the job."""

from __future__ import annotations

import dataclasses
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from hpcps.checkpoint.config import CheckpointConfig
from hpcps.core.events import SummaryEvent
from hpcps.errors import ConfigError, DataError
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.interfaces import Stepper
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Job"]

logger = logging.getLogger(__name__)


class Job:
    """A worker's view of the job. Made by ``hpcps.init()``.

    Args:
        loop: what loaders and optimizers need of it.
        events: where events go.
        device: name of the torch device for the model.
        close: frees channel and logs, collective over all ranks.
        abort: ends all ranks after an error.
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
        self._close = close
        self._abort = abort
        self._closed = False
        loop.close_job = self.close

    # --- who and where ---------------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """World rank of this worker."""
        return self.loop.rank

    @property
    def num_workers(self) -> int:
        """Workers of the job."""
        return self.loop.num_workers

    @property
    def worker_index(self) -> int:
        """This worker's number among the workers, from 0."""
        return self.loop.worker_index

    @property
    def is_first(self) -> bool:
        """True on the worker that evaluates and reports."""
        return self.worker_index == 0

    @property
    def num_steps(self) -> int:
        """Steps that this worker made; what several optimizers make of one batch is one."""
        return self.loop.metrics.num_steps

    # --- training --------------------------------------------------------------------------------------

    def epochs(self, count: int) -> Iterator[int]:
        """Number the epochs, from 0; after the last one every worker holds the same final parameters.

        Args:
            count: epochs, 0 or more.
        """
        if count < 0:
            raise DataError(f"cannot run {count} epochs; need 0 or more; change the argument of job.epochs")
        metrics = self.loop.metrics
        self.loop.recover()
        first, self.loop.num_epochs = self.loop.num_epochs, self.loop.num_epochs + count
        if metrics.num_steps and metrics.epoch >= self.loop.num_epochs and first == 0 and count and self.is_first:
            text = f"all {count} epochs were trained before; more of them, or another folder of checkpoints, train on"
            sys.stderr.write(f"hpcps: {text}\n")
        try:
            for number in range(max(first, metrics.epoch), self.loop.num_epochs):
                self.loop.open_epoch(number)
                yield number
                metrics.epoch = number + 1
        except GeneratorExit:  # the script left the loop
            self.loop.num_epochs = metrics.epoch
            raise
        self.finish()

    def checkpoint(self, folder: str = "", *, every: str | int = "", keep: int = 0, **kept: Any) -> bool:
        """Save the job from time to time, and go on from the newest checkpoint in the folder, if there is one.

        Collective over the workers. Call it once, after model and optimizer are made and before the first epoch.

        Args:
            folder: of checkpoints, which all servers share; without any nothing is saved. What flags say of it, and of
                the next two, wins.
            every: time between two, such as ``10min``, or a number of global batches.
            keep: newest ones that are kept.
            kept: what else is saved, each under a name: whatever has ``state_dict`` and ``load_state_dict``, such as a
                schedule, a scaler or an average of the model, and dicts of numbers, text and tensors.

        Returns: whether the job goes on from a checkpoint.

        Raises:
            ConfigError: the newest checkpoint is of another model, there is no optimizer yet, or no way to the folder.
        """
        if self.loop.stepper is None:
            raise ConfigError(
                "cannot save the job: there is no DistributedOptimizer yet; write job.checkpoint(...) after it is made"
            )
        given, usual = self.loop.checkpoints, CheckpointConfig()
        config = dataclasses.replace(
            given,
            dir="" if self.loop.config.capacity.probe else given.dir or folder,
            every=given.every if given.every != usual.every else str(every) or usual.every,
            keep=given.keep if given.keep != usual.keep else keep or usual.keep,
        )
        if not config.dir:
            logger.info("nothing is saved: neither job.checkpoint nor --checkpoint-dir names a folder")
        self.loop.checkpoints, self.loop.kept = config, kept
        return self.loop.recover()

    def autocast(self) -> AbstractContextManager[object]:
        """Compute what is inside in the numbers that this worker's device is quickest with, by ``torch.autocast``.

        Each worker finds them for itself, or ``--precision`` says them. Gradients then come by ``job.backward(loss)``.
        """
        return self._stepper("autocast").autocast()

    def backward(self, loss: Any, **options: Any) -> None:
        """``loss.backward(**options)``, with the loss scaled where a worker's numbers need it.

        What the scale makes infinite is void, and only this worker's part of the step.
        """
        self._stepper("backward").backward(loss, **options)

    def _stepper(self, name: str) -> Stepper:
        if self.loop.stepper is None:
            raise ConfigError(
                f"cannot use job.{name}: there is no DistributedOptimizer yet; make it before the training loop"
            )
        return self.loop.stepper

    def log(self, **values: object) -> None:
        """Note values of this step (numbers or one-element tensors); means are weighted by samples.

        Args:
            values: name and value, for example ``loss=loss``.
        """
        self.loop.metrics.log({name: _number(value) for name, value in values.items()})

    def summary(self, **values: float) -> None:
        """Write final results as an event, and one line on the console of the worker that calls it."""
        self._events.write(SummaryEvent(values={name: float(value) for name, value in values.items()}))
        line = ", ".join(f"{name} {value:.{0 if float(value).is_integer() else 4}f}" for name, value in values.items())
        logging.getLogger("hpcps.summary").info("%s", line)
        sys.stderr.write(f"hpcps: {line}\n")

    def sum(self, value: object) -> float:
        """Add up a number of each worker; whole ones make a whole one.

        Collective over the workers: all call it at the same place of the script.
        """
        total = float(self.loop.gather([_number(value)]).sum())
        item = getattr(value, "item", None)
        return int(total) if isinstance(item() if item is not None else value, int) else total

    def mean(self, value: object, weight: float = 1.0) -> float:
        """The mean of a number of each worker, by weight; collective like ``sum``. Without any weight it is nan."""
        total = self.loop.gather([_number(value) * weight if weight else 0.0, weight])
        return float(total[:, 0].sum() / total[:, 1].sum()) if total[:, 1].any() else float("nan")

    def any(self, flag: object) -> bool:
        """True if it is true on any worker; collective like ``sum``. So all can leave a loop at the same batch."""
        return self.sum(bool(flag)) > 0

    def barrier(self) -> None:
        """Wait for all workers."""
        self.loop.meet("waits at a barrier")
        self.loop.client.barrier()

    def use_servers(self, servers: Sequence[int]) -> None:
        """Let only these servers hold the model from now on; shards move there while training goes on.

        One worker calls it, for example the first one. Tensors that a sharding function gave to a server stay there.

        Args:
            servers: numbers of servers, from 0, each once and at least one.

        Raises:
            ConfigError: there is no such server, they have no room for all shards, or shards may not move.
        """
        self.loop.client.use_servers(servers)

    # --- its end ---------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Flush, wait for all workers, and take the final parameters. Collective over the workers."""
        self.loop.finish()

    def close(self) -> None:
        """Leave the job. Collective over all ranks; a second call does nothing."""
        if not self._closed:
            self._closed = True
            self.loop.close()
            self._close()

    def __enter__(self) -> Job:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        failed = error is not None and not (isinstance(error, SystemExit) and error.code in (0, None))
        if failed and error is not None:
            self._events.close()
            self._abort(error)
        else:
            self.close()


def _number(value: object) -> float:
    """A number, or the one number in a tensor, without its graph."""
    detach, numel = getattr(value, "detach", None), getattr(value, "numel", None)
    if numel is not None and numel() != 1:
        raise DataError(f"cannot take a tensor of {numel()} elements: need one number; give each by itself")
    return float(detach() if detach is not None else value)  # type: ignore[arg-type]
