"""Sparse gradients travel as dense ones. An optimizer that tells them apart gets them back with the group's rows."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpcps.worker.client import WorkerClient

__all__ = ["SparseGradients"]


class SparseGradients:
    """The rows that this worker's sparse gradients had in one step.

    Args:
        client: this worker's end.

    Attributes:
        kept: ids of the parameters whose optimizer wants them sparse.
    """

    def __init__(self, client: WorkerClient) -> None:
        self.kept: set[int] = set()
        self._client = client
        self._rows: dict[int, list[torch.Tensor]] = {}

    @property
    def has_any(self) -> bool:
        """True if this worker had a sparse gradient that is to stay so."""
        return bool(self._rows)

    def note(self, index: int, param: torch.Tensor, gradient: torch.Tensor) -> None:
        """A sparse gradient counts."""
        if id(param) in self.kept:
            self._rows.setdefault(index, []).append(gradient._indices()[0])

    def reset(self) -> None:
        """A step begins."""
        self._rows = {}

    def restore(self, params: Sequence[torch.nn.Parameter]) -> list[int]:
        """Make ``p.grad`` sparse where it was on any member; returns for which. Collective over the group."""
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
