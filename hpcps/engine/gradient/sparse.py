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

    def __init__(self, client: WorkerClient, params: Sequence[torch.nn.Parameter]) -> None:
        self.kept: set[int] = set()
        self._client = client
        self._params = params
        self._rows: dict[int, torch.Tensor] = {}

    @property
    def has_any(self) -> bool:
        """Whether this worker had a gradient that must stay sparse."""
        return bool(self._rows)

    def note(self, index: int) -> None:
        """Record the rows of a parameter's sparse gradient."""
        param = self._params[index]
        if id(param) in self.kept and param.grad is not None:
            self._rows[index] = param.grad._indices()[0]

    def densify_others(self) -> None:
        """Make the gradients that need not stay sparse dense, as the exchange of a larger group does."""
        for param in self._params:
            if param.grad is not None and param.grad.is_sparse and id(param) not in self.kept:
                param.grad = param.grad.to_dense()

    def reset(self) -> None:
        """Start a new step."""
        self._rows = {}

    def restore(self) -> None:
        """Make ``p.grad`` sparse if it was on any member. Collective over the group."""
        is_sparse = np.zeros(len(self._params), np.uint8)
        is_sparse[list(self._rows)] = 1
        self._client.sum_(is_sparse, "the sparse gradients of the group")
        for index in is_sparse.nonzero()[0].tolist():
            param = self._params[index]
            marks = np.zeros(len(param), np.uint8)
            if index in self._rows:
                marks[self._rows[index].cpu().numpy()] = 1
            self._client.sum_(marks, "the rows of sparse gradients")
            if param.grad is not None:
                rows = torch.from_numpy(marks.nonzero()[0]).to(param.device)
                param.grad = torch.sparse_coo_tensor(
                    rows[None], param.grad[rows], param.shape, is_coalesced=True, check_invariants=False
                )
