"""The row that each worker contributes to an agreement (``balancer.py``), and what all rows say about their batches."""

from __future__ import annotations

import numpy as np

from hpcps.ddp.checks.guards import NUM_SAMPLED
from hpcps.ddp.data.loaders import Match, ScriptLoader
from hpcps.worker.client import Array

__all__ = ["Column", "is_unpooled", "lacks_rows", "mixes_cuts"]


class Column:
    """The places in a row. ``KEPT`` is 0 before the loader's end, and then 1 + `Match.number`."""

    STATE, SYNCS, SIZE, IS_NEW, PASS, DRAWN, ORDER, PROPOSAL, VETO, SHARE, LENGTHS, KEPT, QUIET, SAMPLED = range(14)
    LOSS = SAMPLED + NUM_SAMPLED


def lacks_rows(rows: Array) -> bool:
    """Whether the workers' batches are not the parts of one cut."""
    return not np.isclose(rows[:, Column.SHARE].mean(), 1.0)


def mixes_cuts(loader: ScriptLoader, rows: Array) -> bool:
    """Whether the workers have returned to different batches after the loader's end, of which some were cut."""
    if not rows[:, Column.KEPT].all() or (rows[:, Column.SHARE] == 1).all():
        return False
    is_other = rows[:, Column.KEPT].min() > 1 and np.ptp(rows[:, Column.KEPT])
    return bool(is_other or (np.ptp(rows[:, Column.SIZE]) and rows[:, Column.SIZE].sum() not in loader.kept.cut_totals))


def is_unpooled(batch: Match, rows: Array) -> bool:
    """Whether batches differ by the ends of a loader, or a stream's by a skip. They count as under torchrun then."""
    if batch.source is None:
        return False
    has_ended = rows[:, Column.KEPT] > 0
    if has_ended.any() and not has_ended.all() and (rows[~has_ended, Column.SHARE] == 1).all():
        return True
    if not batch.source.loader.is_stream:
        return False
    if has_ended.all() and batch.needs_sizes:
        return rows[:, Column.SIZE].sum() not in batch.source.loader.kept.cut_totals or bool(
            (rows[:, Column.SHARE] == 1).all()
        )
    return lacks_rows(rows) or bool(np.ptp(rows[:, Column.SIZE]) and not np.ptp(rows[:, Column.SHARE]))
