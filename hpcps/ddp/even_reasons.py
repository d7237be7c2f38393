"""The reasons to keep a loader's batches even that do not come from its loss."""

from __future__ import annotations

import enum

__all__ = ["EvenReason"]


class EvenReason(enum.Enum):
    """A reason to keep a loader's batches even."""

    LOADERS = "the script trains on several loaders at once"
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
        "its batches differ in their number of samples and the samples in their size, so another cut might not fit in"
        " memory"
    )
    SMALL = (
        "its batches are too small to be cut; raise the batch size, or accumulate gradients, in a hand-written loop"
        " with hpcps.integrations.ddp.micro_batches"
    )
    NO_ROWS = "it has no sampler, and its batches are not tensors with one row per sample, so no rows can move"
    SHAPES = "it has no sampler, and its batches differ in shape between workers; with accumulation they move whole"
    REBATCHED = "it has no sampler, and the model's first input is not one of its batches"
    SKIPS = (
        "a worker has skipped a batch after rows had moved, so that step has other samples than under torchrun; filter"
        " inside the dataset"
    )
    PARTIAL = (
        "the script changes the gradient between the backward passes of a step, when it is still that of the local"
        " samples; clip or scale it only after the last one"
    )
    TRANSFER = "it has no sampler, and moving rows between the workers takes longer than it saves"
