"""Connects an unchanged script to its `Session` through the patches of ``engine/intercept/patches.py``."""

from __future__ import annotations

from functools import partial

from hpcps.ddp.micro import trainer_loop
from hpcps.ddp.session import Session
from hpcps.engine.intercept import patches
from hpcps.engine.intercept.imports import when_imported
from hpcps.engine.sharded.deepspeed import watch_deepspeed
from hpcps.engine.sharded.fsdp import watch_fsdp

__all__ = ["install"]


def install(session: Session) -> None:
    """Report the script's models and passes to a session, for ``--ddp`` or an adapter. Call it once."""
    patches.watch_ddp(made=session.add_model, before_forward=session.begin_forward, after_forward=session.end_forward)
    patches.watch_backward(session.before_backward, all_threads=True)
    patches.watch_grad(session.before_grad, all_threads=True)
    patches.watch_loaders(session.note_loader)
    watch_fsdp(session)
    watch_deepspeed(session)
    when_imported("transformers.trainer", partial(trainer_loop.patch, session=session))
