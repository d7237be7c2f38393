"""The adapter for accelerate: import ``Accelerator`` from here."""

from __future__ import annotations

from typing import Any

import torch

from hpcps.errors import ConfigError, NotBuiltError
from hpcps.integrations import ddp

try:
    import accelerate
except ImportError as error:
    raise NotBuiltError(f"cannot use accelerate: {error}; pip install 'hpcps[accelerate]'") from error

__all__ = ["Accelerator"]


def check_data_parallel(accelerator: Any) -> None:
    """Raise `ConfigError` unless an accelerator runs plain data parallelism over all workers."""
    kind, session = accelerator.distributed_type.value, ddp.SESSION
    if session is None or session.job.num_workers == 1:
        return
    if not kind.startswith("MULTI_") or accelerator.num_processes != session.job.num_workers:
        remedy = (
            "pass cpu=True or use_cpu=True without GPUs" if kind == "NO" else "run FSDP and DeepSpeed without hpcps"
        )
        raise ConfigError(
            f"cannot balance this run: accelerate has distributed type {kind} with {accelerator.num_processes}"
            f" processes, need DistributedDataParallel on {session.job.num_workers}; {remedy}"
        )


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """An ``Accelerator`` whose training batches follow the workers' throughput. It takes the same arguments.

    Example:
        accelerator = Accelerator()
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        check_data_parallel(self)

    def prepare_model(self, *args: Any, **kwargs: Any) -> Any:
        model = super().prepare_model(*args, **kwargs)
        if any(isinstance(each, torch.nn.parallel.DistributedDataParallel) for each in model.modules()):
            ddp.attach(model)
        return model

    def prepare_data_loader(self, *args: Any, **kwargs: Any) -> Any:
        return ddp.balance_loader(super().prepare_data_loader(*args, **kwargs))

    def backward(self, loss: torch.Tensor, **kwargs: Any) -> None:
        super().backward(ddp.weighted(loss), **kwargs)

    def gather(self, tensor: Any) -> Any:
        if ddp.SESSION is None or self.num_processes == 1:
            return super().gather(tensor)
        return accelerate.utils.recursively_apply(ddp.gather, tensor, error_on_other_type=True)
