"""Per-sample costs, read from a column or computed by a function, or the features from which they are learned.

Every worker reads the costs of all samples once at the start, because it may be assigned any sample. The workers
compare a digest of the costs. This module makes no decisions.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import Dataset, TensorDataset

from hpcps.errors import DataError
from hpcps.torch.data.samples import reads_like

__all__ = [
    "Cost",
    "Floats",
    "LearnedCost",
    "SampleCosts",
    "SampleIndices",
    "column_means",
    "cost_columns",
    "read_costs",
]

Floats: TypeAlias = npt.NDArray[np.float64]
SampleIndices: TypeAlias = npt.NDArray[np.int64]
"""Indices of samples in the dataset."""

Column: TypeAlias = str | int | Sequence[Any] | npt.NDArray[Any] | torch.Tensor | Callable[[Any], Any]
"""A key of dict samples, an index into tuple samples, one number per sample, or a function of the sample."""

MAX_FEATURES = 4
"""Each feature adds two weights, and a few dozen steps cannot determine more than this."""

MIN_COST = 1e-3
"""Lower bound on a learned cost, relative to the mean sample, so that no sample is predicted to be free."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LearnedCost:
    """Learn each sample's compute cost during training, from features such as its length.

    Pass it as ``cost`` to ``DistributedLoader``. The cost model has a linear and a quadratic term per feature. All
    samples cost the same until enough steps have been timed.

    Args:
        features: one to four non-negative numbers per sample, given as an array with a row per sample, a key of dict
            samples, an index into tuple samples, or a function of the sample.

    Example:
        Balance text batches by sequence length::

            import hpcps.torch as ht

            lengths = [len(tokens) for tokens, label in dataset]
            loader = ht.DistributedLoader(dataset, 256, job, cost=ht.LearnedCost(features=lengths))
    """

    features: Column


Cost: TypeAlias = Column | LearnedCost


class SampleCosts:
    """The costs of all samples, scaled to a mean of 1, or the features from which they are learned.

    Sums use a fixed order and no fused operations, so that all machines get the same bits.

    Args:
        columns: costs, shape [num_samples, 1]; or features, shape [num_samples, num_features], each of mean 1.
        learned: whether ``columns`` holds features.
    """

    def __init__(self, columns: Floats, *, learned: bool) -> None:
        self._columns = columns
        self._learned = learned
        digest = hashlib.sha256(f"{'features' if learned else 'costs'} {columns.shape[1]} ".encode())
        digest.update(np.ascontiguousarray(columns, dtype="<f8").data)
        self.digest = digest.hexdigest()[:16]

    @property
    def num_features(self) -> int:
        """Features per sample; 0 if the costs are given."""
        return self._columns.shape[1] if self._learned else 0

    def of(self, samples: SampleIndices, weights: Sequence[float]) -> Floats:
        """Return the costs of some samples.

        Args:
            samples: their indices.
            weights: the learned weight of each feature; if empty, every sample costs 1. Ignored for given costs.
        """
        if not self._learned:
            costs: Floats = self._columns[samples, 0]
            return costs
        if not weights:
            return np.ones(len(samples))
        total = np.zeros(len(samples))
        for index, weight in enumerate(weights):
            total += weight * self._columns[samples, index]
        return np.maximum(total, MIN_COST)

    def sums(self, samples: SampleIndices) -> tuple[float, ...]:
        """Sum each feature over some samples; empty if the costs are given."""
        return tuple(self._columns[samples].sum(axis=0).tolist()) if self._learned else ()


def read_costs(dataset: Dataset[Any], cost: Cost, num_samples: int) -> SampleCosts:
    """Read the costs or features of all samples, as specified by the loader's ``cost`` argument.

    Raises:
        DataError: the shape is wrong, or a value is out of range; names the sample.
    """
    learned = isinstance(cost, LearnedCost)
    column = cost.features if isinstance(cost, LearnedCost) else cost
    values = _values(dataset, column, num_samples, what="feature" if learned else "cost")
    columns = cost_columns(values, num_samples, learned=learned, allows_zero=learned)
    return SampleCosts(columns / column_means(columns), learned=learned)


def _values(dataset: Dataset[Any], column: Column, num_samples: int, *, what: str) -> Any:
    if isinstance(column, int) and reads_like(dataset, TensorDataset) and abs(column) < len(dataset.tensors):
        return dataset.tensors[column]
    if callable(column):
        return [column(dataset[index]) for index in range(num_samples)]
    if isinstance(column, (str, int)):
        return [_field(dataset[index], column, index, what=what) for index in range(num_samples)]
    return column


def cost_columns(values: Any, num_samples: int, *, learned: bool, allows_zero: bool) -> Floats:
    """Check the costs or features of some samples, and return the columns of their `SampleCosts`, before scaling."""
    what = "feature" if learned else "cost"
    if isinstance(values, torch.Tensor):
        values = values.detach().cpu()
        values = (values.to(torch.float64) if values.is_floating_point() else values).numpy()
    try:
        table = np.asarray(values, dtype=np.float64)
    except (TypeError, ValueError, RuntimeError) as error:
        raise DataError(f"cannot read the {what} of each sample: {error}; give one number per sample") from error
    if table.ndim == 1:
        table = table[:, None]
    if table.ndim != 2 or len(table) != num_samples or table.shape[1] < 1:
        raise DataError(
            f"cannot read the {what} of each sample: got shape {np.shape(values)}, need {num_samples} rows, one per"
            " sample; pass the column of this dataset. For a FileDataset, a cost function gets a whole batch"
        )
    is_valid = (table >= 0 if allows_zero else table > 0) & np.isfinite(table)
    if not is_valid.all():
        index = is_valid.all(axis=1).argmin()
        raise DataError(
            f"cannot use the {what} of sample {index}: got {', '.join(map(str, table[index].tolist()))}, need a finite"
            f" number {'of 0 or more' if allows_zero else 'above 0'}; correct the column or the function"
        )
    if not learned:
        if table.shape[1] != 1:
            raise DataError(f"cannot use {table.shape[1]} costs per sample; need one; use LearnedCost for features")
        return table
    if table.shape[1] > MAX_FEATURES:
        raise DataError(
            f"cannot learn costs from {table.shape[1]} features per sample; need 1 to {MAX_FEATURES}; choose those that"
            " best predict a sample's compute time"
        )
    return np.stack([np.ones(num_samples), *(term for each in table.T for term in (each, each * each))], axis=1)


def _field(sample: Any, column: str | int, index: int, *, what: str) -> Any:
    try:
        return sample[column]
    except (KeyError, IndexError, TypeError) as error:
        raise DataError(
            f"cannot read the {what} of sample {index}: a {type(sample).__name__} has no field {column!r}; pass the key"
            " of a dict sample, an index into a tuple sample, or a function of the sample"
        ) from error


def column_means(columns: Floats) -> Floats:
    """Return the mean of each column, or 1 if it is all zero. The sum is exact, hence equal on every machine."""
    return np.array([math.fsum(np.ascontiguousarray(each).data) / len(each) or 1.0 for each in columns.T])
