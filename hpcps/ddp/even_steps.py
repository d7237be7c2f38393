"""Keeps the progress line going while no loader is balanced, and says why none is."""

from __future__ import annotations

from hpcps.ddp.assignment_client import AssignmentClient, LoaderSize
from hpcps.ddp.loaders import ScriptLoader, Status
from hpcps.ddp.notices import Notices
from hpcps.worker.context import WorkerContext

__all__ = ["explain_even", "report_even"]


def report_even(
    worker: WorkerContext, feed: AssignmentClient, *, loader: ScriptLoader | None, num_samples: int, num_batches: int
) -> None:
    """Count a step of this many local samples, after ``num_batches`` batches in all. Collective over the workers."""
    shape = feed.shape
    if shape is None:
        num_steps = -(-loader.num_batches // num_batches) if loader is not None else 0
        rows = worker.client.gather([max(1, num_samples), num_steps], "the other workers' batch sizes")
        shape = LoaderSize(int(rows[:, 0].sum()), int(rows[:, 1].min()))
    feed.advance(shape)


def explain_even(loader: ScriptLoader | None, notices: Notices) -> None:
    """Warn if the loader of a step cannot even be tried."""
    if loader is None and notices.unmoved:
        notices.warn_even(f"nothing is balanced: {notices.unmoved}")
    elif loader is None:
        notices.warn_even(
            "nothing is balanced: the batches do not come from a DataLoader with a known sampler; write"
            " DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset))"
        )
    elif loader.status is Status.UNDECIDED and not loader.loaders.num_agreements:
        notices.warn_even("nothing is balanced: the loss has no weight; write weighted(loss).backward()")
