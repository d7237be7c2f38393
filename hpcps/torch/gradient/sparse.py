"""Sparse gradients are exchanged as dense ones, then made sparse again for optimizers that treat them differently."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpcps.worker.client import WorkerClient

__all__ = ["SparseGradients", "densify_"]

_MARK = 1e-30
"""Stands for 0 in a row that a sparse gradient has. It is far below the epsilon of any optimizer."""


def densify_(dense: torch.Tensor, gradient: torch.Tensor) -> None:
    """Write a sparse gradient into a dense one whose nonzero rows are exactly its rows, as the servers expect."""
    gradient = gradient.coalesce()
    values = gradient.values().to(dense)
    dense.zero_()
    dense[tuple(gradient.indices().to(dense.device))] = values.masked_fill(values == 0, _MARK)


class SparseGradients:
    """Tracks the rows of this worker's sparse gradients during one step.

    Attributes:
        kept: the ids of the parameters whose optimizer needs sparse gradients.
    """

    def __init__(self, client: WorkerClient) -> None:
        self.kept: set[int] = set()
        self._client = client
        self._rows: dict[int, list[torch.Tensor]] = {}

    @property
    def has_any(self) -> bool:
        """Whether this worker had a gradient that must stay sparse."""
        return bool(self._rows)

    def note(self, index: int, param: torch.Tensor, gradient: torch.Tensor) -> None:
        """Record the rows of a sparse gradient."""
        if id(param) in self.kept:
            self._rows.setdefault(index, []).append(gradient._indices()[0])

    def reset(self) -> None:
        """Start a new step."""
        self._rows = {}

    def restore(self, params: Sequence[torch.nn.Parameter]) -> list[int]:
        """Make ``p.grad`` sparse if it was on any member, and return those indices. Collective over the group."""
        is_sparse = np.zeros(len(params), np.uint8)
        is_sparse[list(self._rows)] = 1
        self._join(is_sparse)
        indices = [int(index) for index in is_sparse.nonzero()[0]]
        for index in indices:
            param = params[index]
            marks = np.zeros(len(param), np.uint8)
            for rows in self._rows.get(index, ()):
                marks[rows.cpu().numpy()] = 1
            self._join(marks)
            if param.grad is not None:
                rows = torch.from_numpy(marks.nonzero()[0]).to(param.device)
                param.grad = torch.sparse_coo_tensor(
                    rows[None], param.grad[rows], param.shape, is_coalesced=True, check_invariants=False
                )
        return indices

    def _join(self, marks: np.ndarray[tuple[int], np.dtype[np.uint8]]) -> None:
        self._client.control.wait("the rows of sparse gradients", handles=(self._client.allreduce(marks),))
