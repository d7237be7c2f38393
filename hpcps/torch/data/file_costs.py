"""Sample costs of a ``FileDataset``. They are read batch by batch, from only the columns that they need.

Each member of a group reads the costs of the group's samples, and takes a consecutive part, to stay in its lanes.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.errors import DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.torch.data.costs import MAX_FEATURES, MIN_COST, Cost, Floats, LearnedCost, SampleCosts
from hpcps.torch.files.columns import Jagged
from hpcps.worker.batch_work import BatchWork

__all__ = ["FileCosts", "LazyBatch", "cut_by_cost"]


class LazyBatch(Mapping[str, Any]):
    """A batch of ``size`` samples that reads a field when it is first used."""

    def __init__(self, keys: Sequence[str], read: Callable[[str], Any], *, size: int) -> None:
        self.size = size
        self._values = dict.fromkeys(keys)
        self._read = read

    def __getitem__(self, key: str) -> Any:
        if self._values[key] is None:
            self._values[key] = self._read(key)
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


class FileCosts:
    """A loader's ``cost``, in units of the mean sample of the batch ``first``."""

    def __init__(self, cost: Cost, first: LazyBatch) -> None:
        self._is_learned = isinstance(cost, LearnedCost)
        self._cost: Any = cost.features if isinstance(cost, LearnedCost) else cost
        if not (callable(self._cost) or (isinstance(self._cost, str) and self._cost in list(first))):
            raise DataError(
                f"cannot take the costs of a FileDataset from {self._cost!r:.60}: need one of its keys {list(first)},"
                " or a function of a batch"
            )
        columns = self._columns(first)
        self._means = np.array([math.fsum(each) / len(each) or 1.0 for each in columns.T.tolist()])
        known = SampleCosts(columns, learned=self._is_learned)
        self.digest = known.digest
        self.num_features = known.num_features

    def select(self, nominal: BatchAssignment, group: LazyBatch, *, least: int) -> tuple[BatchAssignment, BatchWork]:
        """Return this worker's part of its group's samples, and its cost."""
        if not group.size:
            return nominal, BatchWork(own=0.0, group=0.0, features=(0.0,) * self.num_features)
        table = SampleCosts(self._columns(group) / self._means, learned=self._is_learned)
        costs = np.maximum(table.of(np.arange(group.size), nominal.cost_weights), MIN_COST)
        bounds = cut_by_cost(costs, nominal.fixed_s, nominal.unit_s, caps=nominal.caps, least=least)
        own = np.arange(bounds[nominal.member], bounds[nominal.member + 1])
        work = BatchWork(own=float(costs[own].sum()), group=float(costs.sum()), features=table.sums(own))
        return dataclasses.replace(nominal, start=nominal.group_start + bounds[nominal.member], count=len(own)), work

    def _columns(self, batch: LazyBatch) -> Floats:
        values = self._cost(batch) if callable(self._cost) else batch[self._cost]
        values = values.lengths.clamp(min=1) if isinstance(values, Jagged) else values
        table: Floats = torch.as_tensor(values, device="cpu").detach().double().numpy()
        table = table[:, None] if table.ndim == 1 else table
        most = MAX_FEATURES if self._is_learned else 1
        if table.ndim != 2 or len(table) != batch.size or not 1 <= table.shape[1] <= most:
            raise DataError(
                f"cannot use costs of shape {table.shape} for {batch.size} samples: need a row per sample, of at most"
                f" {most} numbers; for a FileDataset, a cost function gets a whole batch"
            )
        if (bad := table[~(np.isfinite(table) & (table >= 0))]).size:
            raise DataError(
                f"cannot use a cost of {bad[0]}: need a finite number of 0 or more; correct the column or the function"
            )
        if not self._is_learned:
            return table
        return np.stack([np.ones(len(table)), *(term for each in table.T for term in (each, each * each))], axis=1)


def cut_by_cost(
    costs: Floats, fixed_s: Sequence[float], unit_s: Sequence[float], *, caps: Sequence[int], least: int
) -> list[int]:
    """Return the bounds of consecutive parts that the members finish together, to within a sample.

    Args:
        costs: of each sample, above 0.
        fixed_s: each member's time per step.
        unit_s: each member's time per unit of cost.
        caps: each member's most samples, 0: no limit; empty: no limits.
        least: each member's fewest samples, if there are enough.
    """
    num_samples = len(costs)
    most = [cap or num_samples for cap in caps or [0] * len(unit_s)]
    fewest = [min(least, num_samples // len(most), cap) for cap in most]
    totals = np.concatenate([[0.0], np.cumsum(costs)])
    middles = totals[1:] - costs / 2
    speeds = 1 / np.array(unit_s)
    # Over each member and those after it. Unlike sum, cumsum adds in the same order on every CPU.
    speed, lost, room, need = (
        np.append(np.cumsum(each[::-1])[::-1], 0) for each in (speeds, speeds * fixed_s, most, fewest)
    )
    bounds = [0]
    for member in range(len(most)):
        start = bounds[-1]
        finish_s = (totals[-1] - totals[start] + lost[member]) / speed[member]
        stop = np.searchsorted(middles, totals[start] + (finish_s - fixed_s[member]) * speeds[member])
        stop = min(stop, start + most[member], num_samples - need[member + 1])
        bounds.append(int(max(stop, start + fewest[member], num_samples - room[member + 1])))
    return bounds
