"""Connects the sharded models of a script to its `Session`: FSDP2, and DeepSpeed's ZeRO stages 1 and 2.

The library reduces the gradients as it does under torchrun. Its reduction is linear, so the loss weights of DDP apply.
It runs collectives in every pass, so only the sizes of batches may differ between workers, and never their number.
"""

from __future__ import annotations

import weakref

from hpcps.ddp.gradients.models import mark_sharded_outputs
from hpcps.ddp.session import Session
from hpcps.torch.sharded.deepspeed import watch_deepspeed
from hpcps.torch.sharded.fsdp import watch_fsdp
from hpcps.torch.sharded.model import ShardedModel

__all__ = ["ShardedModels", "install"]


def install(session: Session) -> None:
    """Report the models that the script shards from now on. Call it once."""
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
