"""Keeps the progress line going while no loader is balanced, and says why none is."""

from __future__ import annotations

from hpcps.ddp.balancing.assignment_client import AssignmentClient, LoaderSize
from hpcps.ddp.balancing.reasons import MICRO_BATCHES
from hpcps.ddp.data.kept_batches import Reuse
from hpcps.ddp.data.loaders import Match, ScriptLoader, Status
from hpcps.ddp.notices import Notices
from hpcps.torch.intercept.sites import script_site
from hpcps.worker.context import WorkerContext

__all__ = ["UnbalancedSteps", "report_unbalanced"]

_NO_LOADER = "the batches do not come from a DataLoader with a known sampler"
_NUM_DUMMIES = 2
"""Steps without a loader that a script may make to warm up, or to reserve memory."""
_NUM_KEPT = 16
"""Batches in a row after a loader's end, which are then not further passes on its last one."""
_MAX_KEPT = 256
"""So many get the warning at once. A script that makes a new list in each epoch is balanced from the second on."""


def report_unbalanced(
    worker: WorkerContext,
    assignments: AssignmentClient,
    *,
    loader: ScriptLoader | None,
    num_samples: int,
    num_batches: int,
) -> None:
    """Count a step of this many local samples, after ``num_batches`` batches in all. Collective over the workers."""
    shape = assignments.shape
    if shape is None:
        num_steps = -(-loader.num_batches // num_batches) if loader is not None else 0
        sizes, steps = worker.client.gather([max(1, num_samples), num_steps], "the other workers' batch sizes").T
        shape = LoaderSize(int(sizes.sum()), int(steps.min()))
    assignments.advance(shape)


class UnbalancedSteps:
    """Warns if no balancing can begin, because hpcps does not see the loader or the loss."""

    def __init__(self, notices: Notices) -> None:
        self._notices = notices
        self._site = ""
        """The script's line of the first forward pass that may need a warning."""
        self._num_batches = 0
        self._num_kept = 0
        self._num_unknown = 0
        self._deferred: tuple[str, str] | None = None

    def note_batch(self, batch: Match) -> None:
        """Run before the first forward pass on a batch. The step ends in a thread that has no line of the script."""
        self._num_batches += 1
        self._num_kept = self._num_kept + 1 if batch.reuse is Reuse.AFTER_END else 0
        if not self._site and (batch.source is None or not batch.source.loader.loaders.num_agreements):
            self._site = script_site()

    def explain(self, loader: ScriptLoader | None, *, may_reassign: bool) -> None:
        """Run at the end of a step; its model ``may_reassign`` whole micro-batches."""
        accumulates = self._num_batches > 1
        self._num_batches = 0
        self._num_unknown = self._num_unknown + 1 if loader is None else 0
        if loader is not None:
            if self._deferred is not None and self._deferred[0] == _NO_LOADER:  # those were dummy batches
                self._deferred = None
            if loader.status is Status.UNDECIDED and not loader.loaders.num_agreements:
                self._notices.warn_unbalanced(
                    f"hpcps does not speed this up: the loss has no weight because hpcps has not seen it (forward pass"
                    f" at {self._site}); call loss.backward()"
                )
            elif loader.status is Status.UNDECIDED and self._num_kept >= _NUM_KEPT:
                text = f"the script trains on batches that it has read beforehand (at {loader.site})"
                self._defer(text, "; iterate the loader anew in each epoch", is_due=self._num_kept >= _MAX_KEPT)
            else:
                self._site = ""
        elif self._notices.not_reassigned:
            self._notices.warn_unbalanced(f"hpcps does not speed this up: {self._notices.not_reassigned}")
        else:
            remedy = "write DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset))"
            if may_reassign and accumulates:
                remedy = f"write `for x, y in micro_batches(batches_of_this_step, model)` with {MICRO_BATCHES}"
            detail = f" (forward pass at {self._site}); {remedy}"
            self._defer(_NO_LOADER, detail, is_due=self._num_unknown > _NUM_DUMMIES)

    def close(self, *, is_balanced: bool) -> None:
        """Run at the end of a script, which may have been too short for a warning."""
        if self._deferred is not None and not is_balanced:
            self._defer(*self._deferred, is_due=True)

    def _defer(self, cause: str, detail: str, *, is_due: bool) -> None:
        """Warn once a cause has lasted, because a later step may still be balanced."""
        self._deferred = cause, detail
        if is_due:
            self._notices.warn(
                f"hpcps does not speed this up: {cause}{detail}", key=f"even: nothing is balanced: {cause}"
            )
