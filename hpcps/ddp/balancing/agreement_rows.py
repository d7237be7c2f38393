"""The row that each worker contributes to an agreement (``balancer.py``), and what all rows say about their batches."""

from __future__ import annotations

import numpy as np

from hpcps.ddp.checks.guards import NUM_SAMPLED
from hpcps.ddp.data.loaders import Match, ScriptLoader
from hpcps.ddp.loss.weighting import NUM_COLUMNS
from hpcps.worker.columns import RowFormat, Rows

__all__ = ["ROW", "is_unpooled", "lacks_rows", "mixes_splits"]

ROW = RowFormat(
    "state",  # of the batch's loader
    "syncs",  # this backward pass reduces the gradient
    "size",  # the local batch size
    "size_ratio",  # that size over torchrun's
    "is_new",  # this is the batch's first backward pass
    "lengths",  # a digest of the lengths by which the global batch was split
    "kept",  # 0 before the loader's end, and then 1 + `Match.number`
    "loader_pass",  # the number of the pass over the loader; -1 without a loader
    "num_drawn",  # batches drawn in that pass, including prefetched ones
    "order",  # a digest of the sampler's order; 0 if unknown
    "proposal",  # the coordinator's next local batch size for this worker
    "obstacle",  # the index of a reason for equal batch sizes; 0 if there is none
    "num_quiet",  # agreements that this worker could skip
    "last_numbers",  # `LateChanges.numbers_digest`, once the script has ended
    draw=2,  # the rows of a batch that is being drawn from a stream, and a digest of their form
    sampled=NUM_SAMPLED,  # `DriftGuard.sample`
    loss=NUM_COLUMNS,  # `LossWeighting.columns`
)


def lacks_rows(rows: Rows) -> bool:
    """Whether the workers' batches are not the parts of one split."""
    return not np.isclose(rows["size_ratio"].mean(), 1.0)


def mixes_splits(loader: ScriptLoader, rows: Rows) -> bool:
    """Whether the workers have returned to different batches after the loader's end, of which some were split."""
    if not rows["kept"].all() or (rows["size_ratio"] == 1).all():
        return False
    is_other = rows["kept"].min() > 1 and np.ptp(rows["kept"])
    return bool(is_other or (np.ptp(rows["size"]) and rows["size"].sum() not in loader.kept.split_totals))


def is_unpooled(batch: Match, rows: Rows) -> bool:
    """Whether batches differ by the ends of a loader, or a stream's by a skip. They count as under torchrun then."""
    if batch.source is None:
        return False
    has_ended = rows["kept"] > 0
    if has_ended.any() and not has_ended.all() and (rows["size_ratio"][~has_ended] == 1).all():
        return True
    if not batch.source.loader.is_stream:
        return False
    if has_ended.all() and batch.needs_sizes:
        return rows["size"].sum() not in batch.source.loader.kept.split_totals or bool((rows["size_ratio"] == 1).all())
    return lacks_rows(rows) or bool(np.ptp(rows["size"]) and not np.ptp(rows["size_ratio"]))
