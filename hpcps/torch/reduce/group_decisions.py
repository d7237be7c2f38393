"""Clips and unscales a sharded gradient. Both need the whole gradient, so they are collective over the group."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from hpcps.core.layout import Piece
from hpcps.errors import DataError
from hpcps.worker.client import Array, WorkerClient

__all__ = ["ShardedDecisions"]


class ShardedDecisions:
    """The gradient of a group whose members hold only the shards that they push.

    Args:
        client: this worker's client.
        num_params: how many parameters the shards cover.
        shards: the flat gradient of every shard, by key.
    """

    def __init__(self, client: WorkerClient, num_params: int, shards: Sequence[Array]) -> None:
        self._client = client
        self._pieces: list[list[tuple[int, Piece]]] = [[] for _ in range(num_params)]
        for shard in client.route.shards:
            for piece in shard.pieces:
                self._pieces[piece.tensor].append((shard.key, piece))
        self._shards = shards

    def clip(self, max_norm: float) -> torch.Tensor:
        """Clip the gradient to ``max_norm`` and return its norm before clipping. Collective."""
        indices = range(len(self._pieces))
        norm = self._norm(indices, clips=True)
        self._scale(indices, torch.tensor(max_norm / (norm + 1e-6), device="cpu").clamp(max=1.0).item())
        return torch.tensor(norm)

    def unscale(self, indices: Sequence[int], factor: float) -> bool:
        """Multiply the gradients of some parameters and return whether all are finite. Collective."""
        norm = self._norm(indices, clips=False)
        self._scale(indices, factor)
        return math.isfinite(norm)

    def _norm(self, indices: Sequence[int], *, clips: bool) -> float:
        """Return the norm of some parameters' gradients. Collective over the group."""
        sums = np.array([sum(_square(part) for index in indices for part in self._parts(index)), clips], np.float64)
        self._client.sum_(sums, "the norm of the group's gradient")
        num_members = len(self._client.group.workers)
        if 0 < sums[1] < num_members:
            raise DataError(
                f"cannot continue the step at rank {self._client.rank}: {sums[1]:g} of {num_members} workers want to"
                " clip, others to unscale; clip, unscale and step on all of them"
            )
        return math.sqrt(sums[0])

    def _parts(self, index: int) -> Iterator[Array]:
        """Yield the pieces of a parameter's gradient that this member holds."""
        for key, piece in self._pieces[index]:
            if self._client.owns(key):
                yield self._shards[key][piece.offset : piece.offset + piece.numel]

    def _scale(self, indices: Sequence[int], factor: float) -> None:
        """Multiply this member's part of some parameters' gradients."""
        with np.errstate(over="ignore", invalid="ignore"):
            for index in indices:
                for part in self._parts(index):
                    part *= part.dtype.type(factor)


def _square(part: Array) -> float:
    """Return the sum of squares, recomputed in float64 if it overflows."""
    square = float(np.dot(part, part))
    return square if math.isfinite(square) else float(np.dot(part.astype(np.float64), part.astype(np.float64)))
