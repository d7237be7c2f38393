"""``--ddp``: connects an unchanged script to its `Session` through the patches of ``torch/intercept/patches.py``."""

from __future__ import annotations

import gc
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from hpcps.ddp.data.shadows import Shadows
from hpcps.ddp.loss.gathers import equal_parts, fill_output
from hpcps.ddp.micro import accelerate_loop, lightning_loop, trainer_loop
from hpcps.ddp.session import Session
from hpcps.ddp.startup import sharded
from hpcps.torch.intercept import patches
from hpcps.torch.intercept.imports import when_imported
from hpcps.torch.sharded.model import is_hidden

__all__ = ["install", "watch_frameworks", "watch_training"]

_PATCHES = {
    "transformers.trainer": trainer_loop.patch,
    "accelerate.data_loader": accelerate_loop.patch,
    "lightning.pytorch.loops.optimization.automatic": lightning_loop.patch,
    "pytorch_lightning.loops.optimization.automatic": lightning_loop.patch,
}


def install(session: Session) -> None:
    """Report the script's loaders, models, losses and gathers to a session."""
    patches.watch_batch_samplers(Shadows(session.loaders, num_workers=session.job.num_workers).of)
    patches.watch_streams(lambda dataset: session.streams.begin_pass(dataset).draw)
    watch_training(session)
    sharded.install(session)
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
