"""``--ddp``: patches the training loops of transformers, accelerate and Lightning when the script imports them."""

from __future__ import annotations

from functools import partial

from hpcps.ddp.micro import accelerate_loop, lightning_loop, trainer_loop
from hpcps.ddp.session import Session
from hpcps.torch.intercept.imports import when_imported

__all__ = ["watch_frameworks"]

_PATCHES = {
    "transformers.trainer": trainer_loop.patch,
    "accelerate.data_loader": accelerate_loop.patch,
    "lightning.pytorch.loops.optimization.automatic": lightning_loop.patch,
    "pytorch_lightning.loops.optimization.automatic": lightning_loop.patch,
}


def watch_frameworks(session: Session) -> None:
    """Let the frameworks' loops move whole micro-batches. No framework is imported for that."""
    for name, patch in _PATCHES.items():
        when_imported(name, partial(patch, session=session))
