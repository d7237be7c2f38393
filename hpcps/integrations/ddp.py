"""The adapter for a script that uses ``DistributedDataParallel`` itself. The other adapters build on it."""

from __future__ import annotations

import multiprocessing
import os
import warnings
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from hpcps.ddp.loss.gathers import gather_parts
from hpcps.ddp.micro.own_loop import run_step
from hpcps.ddp.micro.steps import ddp_of
from hpcps.ddp.session import Session
from hpcps.ddp.startup.join import join
from hpcps.ddp.startup.unchanged import watch_training
from hpcps.errors import ConfigError
from hpcps.launch.environment import launcher_hint
from hpcps.runtime.process import PROCESS
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["balance", "gather", "micro_batches", "weighted"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_Batch = TypeVar("_Batch")


def _join() -> Session | None:
    """Return None if there is nothing to do: under another launcher, and under ``--ddp``, whose patches do it all."""
    if PROCESS.is_run_command:
        return join(PROCESS) if PROCESS.ddp_session is None else None
    hint = launcher_hint(os.environ)
    is_main = multiprocessing.current_process().name == "MainProcess"
    if hint is not None and hint.size != 1 and not hint.rank and is_main:
        remedy = f"start it with hpcps launch, or with {hint.launcher.split()[0]} hpcps run"
        warnings.warn(f"hpcps does not speed this up: {remedy}", stacklevel=2)
    return None


SESSION = _join()
if SESSION is not None:
    watch_training(SESSION)


def balance(loader: _Loader, model: torch.nn.Module) -> _Loader:
    """Return a loader whose local batch sizes follow the workers' throughput.

    Each global batch has the samples that it would have under torchrun. See ``examples/with_ddp.py``.

    Args:
        loader: a training loader with a ``DistributedSampler``; it is not changed.
        model: the ``DistributedDataParallel`` model, compiled or not.

    Raises:
        ConfigError: the model is not wrapped in ``DistributedDataParallel``.
    """
    register_model(model)
    return balance_loader(loader)


def micro_batches(batches: Iterable[_Batch], model: torch.nn.Module) -> Iterator[_Batch]:
    """Yield the micro-batches that this worker runs in one optimizer step: more on a faster worker. Collective.

    The gradient is reduced in the backward pass of the last one, so the loop needs no ``no_sync``. Under torchrun it
    yields the given batches.

    Args:
        batches: all that this worker would run in the step under torchrun.
        model: the ``DistributedDataParallel`` model, compiled or not. Any other model gets the given batches.

    Example:
        for x, y in micro_batches([get_batch() for _ in range(8)], model):
            (loss_of(x, y) / 8).backward()
    """
    if not isinstance(model, torch.nn.Module):
        raise ConfigError(
            f"cannot assign micro-batches for a {type(model).__name__}; write micro_batches(batches, model)"
        )
    register_model(model)
    found = ddp_of(model)
    if found is None:
        return iter(batches)
    return run_step(batches, found, session=any_session())


def weighted(loss: torch.Tensor) -> torch.Tensor:
    """Return the loss. The call is optional: ``backward`` weights every loss by this worker's part of the batch."""
    return loss


@uncompiled
def gather(tensor: torch.Tensor) -> torch.Tensor:
    """Concatenate a tensor of every worker along the first dimension, the only one that may differ. Collective.

    Use it after backward: the result has no gradient, and must not feed the loss. Compiled code gets a graph break.
    """
    tensor = torch.atleast_1d(tensor.detach()).contiguous()  # type: ignore[no-untyped-call]
    session = any_session()
    parts = session.gather(tensor, name="gather") if session else None  # it handles only unequal batch sizes
    if parts is None:
        lengths = gather_parts(torch.tensor([len(tensor)], device=tensor.device), [1] * dist.get_world_size())
        parts = gather_parts(tensor, torch.cat(lengths).tolist())
    return torch.cat(parts)


def balance_loader(loader: _Loader) -> _Loader:
    """Return a balanced copy of a torch or accelerate loader, or the loader itself if its sampler is unknown."""
    if SESSION is None or not isinstance(loader, DataLoader):
        return loader
    base = vars(loader).get("base_dataloader")
    if base is None:
        return SESSION.balance(loader)
    vars(loader)["base_dataloader"] = SESSION.balance(base)  # accelerate has made this wrapper for the call
    return loader


def any_session() -> Session | None:
    """Return the session of the adapters, or that of ``--ddp``."""
    return cast("Session | None", PROCESS.ddp_session)


def register_model(model: torch.nn.Module) -> None:
    """Watch a model's DDP module; raise `ConfigError` if it has none, and there are several workers."""
    if SESSION is None:
        return
    if (found := ddp_of(model)) is not None:
        SESSION.add_model(found)  # it may be older than the patches
    elif SESSION.job.num_workers > 1:
        raise ConfigError(
            f"cannot balance a {type(model).__name__}: need a DistributedDataParallel model; wrap the model first, and"
            " start a script with FSDP2 or DeepSpeed by hpcps launch --ddp"
        )
