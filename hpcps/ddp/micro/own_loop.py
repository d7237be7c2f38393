"""Whole micro-batches for a hand-written loop."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.data.packing import snapshot
from hpcps.ddp.micro.steps import WholeSteps, with_last
from hpcps.ddp.session import Session

__all__ = ["run_step"]

_Batch = TypeVar("_Batch")
_steps: weakref.WeakKeyDictionary[DistributedDataParallel, dict[str, WholeSteps]] = weakref.WeakKeyDictionary()


def run_step(
    batches: Iterable[_Batch], model: DistributedDataParallel, *, session: Session | None, site: str
) -> Iterator[_Batch]:
    """Yield the micro-batches that this worker runs in one step; the gradient is reduced in the last one.

    Args:
        batches: the micro-batches that it has drawn.
        model: the model that they train.
        session: None under another launcher, where every worker runs its own batches.
        site: tells a script's loops apart, each of which has its own check.
    """
    drawn = list(batches if isinstance(batches, Sequence) else map(snapshot, batches))
    placed = with_last(drawn, len(drawn))
    if session is None:
        yield from _syncing(placed, model)
        return
    known = _steps.setdefault(model, {})
    if site not in known:
        known[site] = WholeSteps(session, allows_totals=True, is_open_ended=True)
    with known[site].running(placed, model, count=len(drawn)) as assigned:
        yield from _syncing(assigned, model)


def _syncing(placed: Iterable[tuple[_Batch, bool]], model: DistributedDataParallel) -> Iterator[_Batch]:
    syncs = model.require_backward_grad_sync
    try:
        for batch, is_last in placed:
            model.require_backward_grad_sync = syncs and is_last
            yield batch
    finally:
        model.require_backward_grad_sync = syncs
