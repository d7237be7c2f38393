"""The empty placeholder ``weight`` of a server-side table, and chunked access to matrices that stand in for it."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.hooks import unserializable_hook

from hpcps.errors import ConfigError
from hpcps.worker.client import Array

__all__ = ["CHUNK_ROWS", "TableWeight", "concat_chunks", "iter_chunks", "refuse_gradients"]

CHUNK_ROWS = 1 << 16
"""Rows read or written at a time, so that no worker holds a whole table in memory."""


class TableWeight(torch.nn.Parameter):
    """A parameter whose version counter also sees in-place changes through ``data``, which torch normally hides."""

    @property
    def data(self) -> torch.Tensor:
        """The same storage, detached."""
        return self.detach()

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        torch.Tensor.data.__set__(self, values)  # type: ignore[attr-defined]


def refuse_gradients(weight: torch.Tensor, name: str) -> None:
    """Make backward fail if the loss uses a table's weight directly, because the weight contains no rows."""

    def refuse(gradient: torch.Tensor) -> NoReturn:
        raise ConfigError(
            f"cannot compute the gradient of the weight of table {name!r}: the loss uses it, but its rows are on the"
            " servers; use the rows that the table returns, or torch.nn.Embedding if a step needs all of them"
        )

    if weight.requires_grad:
        weight.register_hook(unserializable_hook(refuse))  # type: ignore[no-untyped-call]


def iter_chunks(matrix: Any) -> Iterator[Array]:
    """Yield float32 chunks of rows from any object that has a shape and supports slicing."""
    for begin in range(0, matrix.shape[0], CHUNK_ROWS):
        piece = matrix[begin : begin + CHUNK_ROWS]
        yield np.ascontiguousarray(piece.detach().float().cpu() if isinstance(piece, torch.Tensor) else piece, "f4")


def concat_chunks(pieces: Iterator[Array], shape: tuple[int, int]) -> torch.Tensor:
    """Copy chunks into a new matrix. Several chunks are backed by a temporary file that is freed with the matrix."""
    if shape[0] <= CHUNK_ROWS:
        return torch.tensor(next(pieces))
    with tempfile.TemporaryFile() as file:
        file.writelines(piece.data for piece in pieces)
        file.flush()
        return torch.from_numpy(np.memmap(file, np.float32, "r+", shape=shape))
