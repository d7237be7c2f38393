"""Whole micro-batches for a hand-written loop."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TypeVar

from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.micro.packing import snapshot
from hpcps.ddp.micro.steps import WholeSteps, with_last
from hpcps.ddp.session import Session

__all__ = ["run_step"]

_Batch = TypeVar("_Batch")
_steps: weakref.WeakKeyDictionary[DistributedDataParallel, WholeSteps] = weakref.WeakKeyDictionary()


def run_step(batches: Iterable[_Batch], model: DistributedDataParallel, *, session: Session | None) -> Iterator[_Batch]:
    """Yield the micro-batches that this worker runs in one step; the gradient is reduced in the last one.

    Args:
        batches: the micro-batches that it has drawn.
        model: the model that they train.
        session: None under another launcher, where every worker runs its own batches.
    """
    drawn = list(batches if isinstance(batches, Sequence) else map(snapshot, batches))
    placed = with_last(drawn, len(drawn))
    step: AbstractContextManager[Iterator[tuple[_Batch, bool]]] = nullcontext(placed)
    if session is not None and drawn:
        if model not in _steps:
            _steps[model] = WholeSteps(session)
        step = _steps[model].running(placed, model, count=len(drawn))
    syncs = model.require_backward_grad_sync
    try:
        with step as assigned:
            for batch, is_last in assigned:
                model.require_backward_grad_sync = syncs and is_last
                yield batch
    finally:
        model.require_backward_grad_sync = syncs
