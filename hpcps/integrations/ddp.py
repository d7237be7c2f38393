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

from hpcps.ddp.micro.steps import ddp_of, run_step
from hpcps.ddp.session import Session
from hpcps.ddp.startup.join import join
from hpcps.ddp.startup.unchanged import install
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.errors import ConfigError
from hpcps.launch.environment import launcher_hint
from hpcps.runtime.process import PROCESS

__all__ = ["balance", "gather", "micro_batches", "weighted"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_Batch = TypeVar("_Batch")
_SHARDED = ("unshard", "zero_optimization_stage")
"""Methods of the modules of FSDP2 and of DeepSpeed's engine."""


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
    install(SESSION)


def balance(loader: _Loader, model: torch.nn.Module) -> _Loader:
    """Let faster workers compute rows of a model for slower ones, and return the loader as it is.

    Importing this module does that for every model that is wrapped afterwards. See ``examples/with_ddp.py``.

    Args:
        loader: the training loader.
        model: the ``DistributedDataParallel`` model, compiled or not.

    Raises:
        ConfigError: the model is not wrapped in ``DistributedDataParallel``.
    """
    register_model(model)
    return loader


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
    """Return the loss. The call is optional: a loss sees torchrun's batch, and needs no weight."""
    return loss


@uncompiled
def gather(tensor: torch.Tensor) -> torch.Tensor:
    """Concatenate a tensor of every worker along the first dimension, the only one that may differ. Collective.

    The result has no gradient. Compiled code gets a graph break.
    """
    tensor = torch.atleast_1d(tensor.detach()).contiguous()  # type: ignore[no-untyped-call]
    lengths = torch.cat(_all_gather(torch.tensor([len(tensor)], device=tensor.device))).tolist()
    padded = torch.cat([tensor, tensor.new_zeros(max(lengths) - len(tensor), *tensor.shape[1:])])
    return torch.cat([part[:length] for part, length in zip(_all_gather(padded), lengths, strict=True)])


def _all_gather(tensor: torch.Tensor) -> list[torch.Tensor]:
    parts = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, tensor)
    return parts


def any_session() -> Session | None:
    """Return the session of the adapters, or that of ``--ddp``."""
    return cast("Session | None", PROCESS.ddp_session)


def register_model(model: torch.nn.Module) -> None:
    """Watch a model's DDP module; raise `ConfigError` if it has none, and there are several workers."""
    if SESSION is None:
        return
    if (found := ddp_of(model)) is not None:
        SESSION.add_model(found)  # it may be older than the patches
    elif SESSION.job.num_workers > 1 and not any(hasattr(each, name) for each in model.modules() for name in _SHARDED):
        raise ConfigError(
            f"cannot balance a {type(model).__name__}: need a DistributedDataParallel, FSDP2 or DeepSpeed model; wrap"
            " the model first"
        )
