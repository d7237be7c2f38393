"""Connects an unchanged script to its `Session` through the patches of ``torch/intercept/patches.py``."""

from __future__ import annotations

import weakref
from functools import partial

from hpcps.ddp.micro import trainer_loop
from hpcps.ddp.session import Session
from hpcps.torch.intercept import patches
from hpcps.torch.intercept.imports import when_imported
from hpcps.torch.sharded.deepspeed import watch_deepspeed
from hpcps.torch.sharded.fsdp import watch_fsdp
from hpcps.torch.sharded.model import ShardedModel

__all__ = ["ShardedModels", "install"]


def install(session: Session) -> None:
    """Report the script's models and passes to a session, for ``--ddp`` or an adapter. Call it once."""
    patches.watch_ddp(made=session.add_model, before_forward=session.begin_forward, after_forward=session.end_forward)
    patches.watch_backward(session.before_backward, all_threads=True)
    patches.watch_grad(session.before_grad, all_threads=True)
    patches.watch_loaders(session.note_loader)
    models = ShardedModels(session)
    watch_fsdp(models)
    watch_deepspeed(models)
    when_imported("transformers.trainer", partial(trainer_loop.patch, session=session))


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
            self._session.end_forward(model, outputs)

    def on_backward(self, model: ShardedModel) -> None:
        """Run inside a backward pass."""
        if model.is_trained:
            self._session.on_backward(model)
