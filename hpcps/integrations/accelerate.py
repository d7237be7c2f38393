"""The adapter for accelerate: import ``Accelerator`` from this module."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from hpcps.ddp.micro.steps import WholeSteps, assigned_batches, needs_equal_counts
from hpcps.errors import ConfigError, NotBuiltError
from hpcps.integrations import ddp

try:
    import accelerate
except ImportError as error:
    raise NotBuiltError(f"cannot use accelerate: {error}; pip install 'hpcps[accelerate]'") from error

__all__ = ["Accelerator"]


def check_data_parallel(accelerator: Any) -> None:
    """Raise `ConfigError` unless an accelerator runs plain data parallelism over all workers."""
    kind = accelerator.distributed_type.value
    session = ddp.SESSION
    if session is None or session.job.num_workers == 1:
        return
    if not kind.startswith("MULTI_") or accelerator.num_processes != session.job.num_workers:
        remedy = (
            "pass cpu=True or use_cpu=True without GPUs" if kind == "NO" else "start FSDP2 and DeepSpeed with --ddp"
        )
        raise ConfigError(
            f"cannot balance this run: accelerate has distributed type {kind} with {accelerator.num_processes}"
            f" processes, need DistributedDataParallel on {session.job.num_workers}; {remedy}"
        )


class _MicroBatchLoader:
    """Yields this worker's assigned batches of a prepared loader. Its other attributes are that loader's."""

    def __init__(self, loader: Any, steps: WholeSteps, accelerator: Accelerator) -> None:
        self.loader = loader
        self.steps = steps
        self._accelerator = accelerator

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Pass ``isinstance(loader, DataLoader)``, as accelerate's own wrapper does."""
        return self.loader.__class__

    def __getattr__(self, name: str) -> Any:
        if name == "loader":
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __len__(self) -> int:
        """Return the number of batches under torchrun, from which scripts derive the number of steps."""
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return assigned_batches(self.loader, self._accelerator, steps=self.steps)


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """An ``Accelerator`` whose work follows the workers' throughput. It takes the same arguments.

    Args:
        micro_batches: with ``gradient_accumulation_steps``, a faster worker runs more batches per step. It declares
            that the loop uses ``accumulate``, counts steps by ``sync_gradients``, and does other work once per step.

    Example:
        accelerator = Accelerator()
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    """

    def __init__(self, *args: Any, micro_batches: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        check_data_parallel(self)
        if micro_batches and (reason := needs_equal_counts(self, self.gradient_accumulation_steps)):
            raise ConfigError(f"cannot use micro_batches=True: {reason}")
        if micro_batches and not self.gradient_state.sync_with_dataloader:
            raise ConfigError("cannot use micro_batches=True: steps span epochs; leave out sync_with_dataloader=False")
        self._micro_batches = micro_batches

    def prepare_data_loader(self, data_loader: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(data_loader, _MicroBatchLoader):
            return data_loader
        loader = super().prepare_data_loader(data_loader, *args, **kwargs)
        session = ddp.any_session()
        if session is None or not self._micro_batches:
            return loader
        try:
            num_steps = -(-len(loader) // self.gradient_accumulation_steps)
        except TypeError:  # a stream
            num_steps = 0
        return _MicroBatchLoader(loader, WholeSteps(session, num_steps=num_steps), self)

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        if not isinstance(dataloader, _MicroBatchLoader):
            return super().skip_first_batches(dataloader, num_batches)
        return _MicroBatchLoader(super().skip_first_batches(dataloader.loader, num_batches), dataloader.steps, self)
