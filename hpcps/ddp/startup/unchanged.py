"""``--ddp``: connects an unchanged script to its `Session` through the patches of ``torch/intercept/patches.py``."""

from __future__ import annotations

import gc
import weakref
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from hpcps.ddp.data.shadows import Shadows
from hpcps.ddp.gradients.models import mark_sharded_outputs
from hpcps.ddp.loss.gathers import equal_parts, fill_output
from hpcps.ddp.micro import trainer_loop
from hpcps.ddp.session import Session
from hpcps.torch.intercept import patches
from hpcps.torch.intercept.imports import when_imported
from hpcps.torch.sharded.deepspeed import watch_deepspeed
from hpcps.torch.sharded.fsdp import watch_fsdp
from hpcps.torch.sharded.model import ShardedModel, is_hidden

__all__ = ["ShardedModels", "install", "watch_frameworks", "watch_sharded", "watch_training"]

_PATCHES = {"transformers.trainer": trainer_loop.patch}


def install(session: Session) -> None:
    """Report the script's loaders, models, losses and gathers to a session."""
    patches.watch_batch_samplers(Shadows(session.loaders, num_workers=session.job.num_workers).of)
    patches.watch_streams(lambda dataset: session.streams.begin_pass(dataset).draw)
    watch_training(session)
    watch_sharded(session)
    watch_frameworks(session)
    # The script has not begun. Its collections and the search for its state can skip the objects of torch's import.
    gc.freeze()


def watch_training(session: Session) -> None:
    """Report DDP models, losses and gathers. The adapters install these patches too."""
    patches.watch_ddp(made=session.add_model, before_forward=session.begin_forward, after_forward=session.end_forward)
    patches.watch_backward(session.weigh, all_threads=True)
    patches.watch_backward_return(session.after_backward)
    patches.watch_gathers(partial(_gather, session))


def watch_frameworks(session: Session) -> None:
    """Let the frameworks' loops reassign whole micro-batches. No framework is imported for that."""
    for name, patch in _PATCHES.items():
        when_imported(name, partial(patch, session=session))


def _gather(session: Session, name: str, output: Any, tensor: torch.Tensor, group: dist.ProcessGroup | None) -> bool:
    """Gather tensors of different lengths; return False if torch can run the collective."""
    if is_hidden():
        return False
    is_differentiable = name == patches.DIFFERENTIABLE_GATHER
    name = f"torch.distributed.{name}"
    parts = session.gather(tensor, name=name) if dist.get_world_size(group) == session.job.num_workers else None
    if parts is not None and is_differentiable:  # Lightning stacks them; a loss that uses them is refused later
        parts = equal_parts(parts, name=name)
    if parts is not None and (torch.is_tensor(output) or output):
        fill_output(output, parts, name=name)
    return parts is not None


def watch_sharded(session: Session) -> None:
    """Report the models that the script shards from now on, with FSDP2 or ZeRO stages 1 and 2. Call it once.

    The library reduces the gradients as it does under torchrun. Its reduction is linear, so the loss weights of DDP
    apply. It runs collectives in every pass, so only the sizes of batches may differ between workers, and never their
    number.
    """
    models = ShardedModels(session)
    watch_fsdp(models)
    watch_deepspeed(models)


class ShardedModels:
    """The `ShardedWatcher` of a session. It adds a model at its first forward pass, when the sharding is complete."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._known: weakref.WeakSet[ShardedModel] = weakref.WeakSet()

    def begin_forward(self, model: ShardedModel, inputs: object) -> None:
        """Run before a forward pass."""
        if model not in self._known:
            self._known.add(model)
            self._session.add_model(model)
        if model.is_trained:
            self._session.begin_forward(model, inputs)

    def end_forward(self, model: ShardedModel, outputs: object) -> None:
        """Run after it."""
        if model.is_trained:
            mark_sharded_outputs(outputs)
            self._session.end_forward(model, outputs)

    def on_backward(self, model: ShardedModel) -> None:
        """Run inside a backward pass."""
        if model.is_trained:
            self._session.on_backward(model)
