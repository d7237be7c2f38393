"""The reasons to keep a loader's batch sizes equal that do not come from its loss, each with a remedy."""

from __future__ import annotations

import enum

__all__ = ["MICRO_BATCHES", "Obstacle"]

MICRO_BATCHES = "hpcps.integrations.ddp.micro_batches"


class Obstacle(enum.Enum):
    """A reason to keep a loader's batch sizes equal."""

    LOADERS = (
        "the script trains on several loaders at once; let one dataset return a sample of each, and read it with one"
        " loader"
    )
    SAMPLER = (
        "a copy of its sampler does not yield the same indices; use a DistributedSampler, or let __iter__ choose them"
        " by the attributes rank and num_replicas"
    )
    ORDER = (
        "the workers' samplers shuffle differently; give them the same seed and set_epoch, and a generator of their own"
    )
    DATA = (
        "its dataset differs between workers; call torch.manual_seed(0) on all of them before the data is generated or"
        " split"
    )
    VARIES = (
        "its batches differ in their number of samples and the samples in their size, so another split might not fit in"
        " memory; give all batches the same number of samples"
    )
    COLLATES = (
        "its collate_fn combines samples, as by a statistic of the batch or in-batch negatives; do that work for each"
        " sample in the dataset"
    )
    SMALL = "its batches are too small to be split; raise the batch size, and lower any accumulation by the same factor"
    NO_ROWS = (
        "it has no sampler, and its batches are not tensors with one row per sample, so hpcps cannot split them; return"
        " only such tensors, or use a dataset with indices and a DistributedSampler"
    )
    SHAPES = "it has no sampler, and its batches differ in shape between workers; pad them all to one length"
    REBATCHED = (
        "it has no sampler, and the model's first input is not one of its batches; shuffle and form the final batches"
        " inside the dataset"
    )
    SKIPS = (
        "a worker has skipped a batch after workers had exchanged samples, so that step has other samples than under"
        " torchrun; filter inside the dataset"
    )
    PARTIAL = (
        "the script changes the gradient between the backward passes of a step, when it is still that of the local"
        " samples; clip or scale it only after the last one"
    )
    TRANSFER = (
        "it has no sampler, and sending samples between the workers takes longer than it saves; use a dataset with"
        " indices and a DistributedSampler, for which none are sent"
    )
    REPLAYS = (
        "the script trains on earlier samples again, as from a replay buffer, and each rank needs those that torchrun"
        " gives it; let the sampler repeat them instead"
    )
    REPLAYED = (
        "the script has trained on earlier samples again after batches were split unevenly, so such steps may have"
        " other samples than under torchrun; pass --heterogeneous off, or let the sampler repeat them instead"
    )

    def explain(self, *, may_reassign: bool, not_reassigned: str) -> str:
        """Return the reason with the remedies that fit the script.

        Args:
            may_reassign: its model allows whole micro-batches to run on other workers.
            not_reassigned: the notice on why they do not, if its loop accumulates and has been checked.
        """
        if self not in _BY_ACCUMULATION or not may_reassign:
            return self.value
        if not_reassigned:
            return f"{self.value}. Also, {not_reassigned}"
        return f"{self.value}; or let faster workers run more micro-batches: a hand-written loop needs {MICRO_BATCHES}"


_BY_ACCUMULATION = (
    Obstacle.LOADERS,
    Obstacle.COLLATES,
    Obstacle.VARIES,
    Obstacle.SMALL,
    Obstacle.NO_ROWS,
    Obstacle.SHAPES,
)
"""Whole micro-batches can be balanced in spite of these."""
