"""The ``weight`` of a table on the servers. It has no elements, so what a script does to it is honoured or refused."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.hooks import unserializable_hook

from hpcps.errors import ConfigError
from hpcps.worker.client import Array

__all__ = ["PIECE_ROWS", "TableWeight", "join_pieces", "pieces_of", "refuse_gradients"]

PIECE_ROWS = 1 << 16
"""That are read or written at a time, so that no worker holds a table."""


class TableWeight(torch.nn.Parameter):
    """A parameter whose version counts changes by way of ``data`` too, which torch hides."""

    @property
    def data(self) -> torch.Tensor:
        """The same elements, without gradients."""
        return self.detach()

    @data.setter
    def data(self, values: torch.Tensor) -> None:
        torch.Tensor.data.__set__(self, values)  # type: ignore[attr-defined]


def refuse_gradients(weight: torch.Tensor, name: str) -> None:
    """Let a backward fail whose loss was computed from a table's weight, and so from no rows at all."""

    def refuse(gradient: torch.Tensor) -> NoReturn:
        raise ConfigError(
            f"cannot make the gradient of the weight of table {name!r}: the loss uses it, but its rows are on the"
            " servers; use the rows that the table looks up, or torch.nn.Embedding where a step needs all of them"
        )

    if weight.requires_grad:
        weight.register_hook(unserializable_hook(refuse))  # type: ignore[no-untyped-call]


def pieces_of(matrix: Any) -> Iterator[Array]:
    """The rows of whatever has a shape and can be cut into slices."""
    for begin in range(0, matrix.shape[0], PIECE_ROWS):
        piece = matrix[begin : begin + PIECE_ROWS]
        yield np.ascontiguousarray(piece.detach().float().cpu() if isinstance(piece, torch.Tensor) else piece, "f4")


def join_pieces(pieces: Iterator[Array], shape: tuple[int, int]) -> torch.Tensor:
    """A matrix of its own. The memory of several pieces is a temporary file, which goes with it."""
    if shape[0] <= PIECE_ROWS:
        return torch.tensor(next(pieces))
    with tempfile.TemporaryFile() as file:
        file.writelines(piece.data for piece in pieces)
        file.flush()
        return torch.from_numpy(np.memmap(file, np.float32, "r+", shape=shape))
