"""The adapter for a script that uses ``DistributedDataParallel`` itself. The other adapters build on it."""

from __future__ import annotations

import multiprocessing
import os
import sys
import warnings
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, TypeVar, cast

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from hpcps.ddp.micro.own_loop import run_step
from hpcps.ddp.micro.steps import ddp_of
from hpcps.ddp.session import Session
from hpcps.ddp.startup.join import join
from hpcps.errors import ConfigError
from hpcps.launch.environment import launcher_hint
from hpcps.runtime.process import PROCESS
from hpcps.torch.intercept.autograd import uncompiled

__all__ = ["balance", "gather", "micro_batches", "weighted"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_Batch = TypeVar("_Batch")


def _join() -> Session | None:
    """Return None if there is nothing to do: under another launcher, and under ``--ddp``, whose patches do it all."""
    if PROCESS.attempt:
        return join(PROCESS) if PROCESS.ddp_session is None else None
    hint = launcher_hint(os.environ)
    if (
        hint is not None
        and hint.size != 1
        and not hint.rank
        and multiprocessing.current_process().name == "MainProcess"
    ):
        warnings.warn(f"nothing is balanced: write {hint.launcher.split()[0]} hpcps run, or hpcps launch", stacklevel=2)
    return None


SESSION = _join()
_attached: weakref.WeakSet[DistributedDataParallel] = weakref.WeakSet()


def balance(loader: _Loader, model: torch.nn.Module) -> _Loader:
    """Return a loader whose local batch sizes follow the workers' throughput, and take over the model's all-reduce.

    Each global batch has the samples that it would have under torchrun. Pass every loss through `weighted`, as
    ``examples/with_ddp.py`` does.

    Args:
        loader: a training loader with a ``DistributedSampler``; it is not changed.
        model: the ``DistributedDataParallel`` model, compiled or not.

    Raises:
        ConfigError: the model is not wrapped in ``DistributedDataParallel``.
    """
    attach(model)
    return balance_loader(loader)


def micro_batches(batches: Iterable[_Batch], model: torch.nn.Module) -> Iterator[_Batch]:
    """Yield the micro-batches that this worker runs in one optimizer step: more on a faster worker. Collective.

    The gradient is reduced in the backward pass of the last one, so the loop needs no ``no_sync``. Under torchrun it
    yields the given batches. Without ``--ddp``, pass every loss through `weighted`.

    Args:
        batches: all that this worker would run in the step under torchrun.
        model: the ``DistributedDataParallel`` model, compiled or not. Any other model gets the given batches.

    Example:
        for x, y in micro_batches([get_batch() for _ in range(8)], model):
            (loss_of(x, y) / 8).backward()
    """
    if not isinstance(model, torch.nn.Module):
        raise ConfigError(
            f"cannot deal micro-batches for a {type(model).__name__}; write micro_batches(batches, model)"
        )
    attach(model)
    found = ddp_of(model)
    if found is None:
        return iter(batches)
    caller = sys._getframe(1)
    return run_step(batches, found, session=any_session(), site=f"{caller.f_code.co_filename}:{caller.f_lineno}")


def weighted(loss: torch.Tensor) -> torch.Tensor:
    """Weight the gradient of a loss by this worker's part of the global batch, and return the loss, unchanged in value.

    Collective. Call it once before each backward pass.
    """
    if SESSION is not None and loss.requires_grad:
        uncompiled(SESSION.weigh)([loss])
    return loss


def gather(tensor: torch.Tensor) -> torch.Tensor:
    """Concatenate a tensor of every worker along the first dimension, which may differ. Collective.

    Use it after backward in place of ``all_gather``, which needs equal sizes. The result must not feed the loss.
    """
    tensor = torch.atleast_1d(tensor.detach()).contiguous()  # type: ignore[no-untyped-call]
    parts = SESSION.gather(tensor, name="gather") if SESSION is not None else None
    if parts is None:
        parts = [torch.empty_like(tensor) for _ in range(torch.distributed.get_world_size())]
        torch.distributed.all_gather(parts, tensor)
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


def attach(model: torch.nn.Module) -> None:
    """Report the forward passes of the DDP modules in a model to the session.

    Raises:
        ConfigError: there are several workers, and the model has no such module.
    """
    if SESSION is None or model in _attached:
        return
    found = [each for each in model.modules() if isinstance(each, DistributedDataParallel)]
    if not found and SESSION.job.num_workers > 1:
        raise ConfigError(
            f"cannot balance a {type(model).__name__}: need a DistributedDataParallel model; wrap the model first, and"
            " start a script with FSDP2 or DeepSpeed by hpcps launch --ddp"
        )
    for each in found:
        if each not in _attached:
            SESSION.add_model(each)
            each.register_forward_pre_hook(_before_forward, with_kwargs=True)
            each.register_forward_hook(_after_forward, always_call=True)
    _attached.update([model, *found])  # type: ignore[list-item]


def _before_forward(model: Any, args: object, kwargs: object) -> None:
    if SESSION is not None:
        _begin(model, (args, kwargs))


def _after_forward(model: Any, _: object, outputs: object) -> None:
    if SESSION is not None:
        _end(model, outputs)


if SESSION is not None:
    _begin = uncompiled(SESSION.begin_forward)
    _end = uncompiled(SESSION.end_forward)
