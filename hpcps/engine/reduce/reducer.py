"""The interface through which `GroupGradients` sums gradients over a group, and its single-worker version."""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from hpcps.core.layout import Piece
from hpcps.errors import DataError
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import Array, RequestHandle, WorkerClient
from hpcps.worker.columns import Fields
from hpcps.worker.step_state import GroupSum

__all__ = ["LocalReducer", "Reducer", "ShardedDecisions"]


class Reducer(abc.ABC):
    """Holds one worker's weighted gradients and sums them over the group, bucket by bucket.

    Attributes:
        params: the trainable parameters; grows with ``add``.
        num_shared: how many leading ``params`` all members are known to train.
        views: for each parameter, the buffer that takes its weighted gradient and later holds the group's.
        buckets: the bucket layout from the next step on.
    """

    decisions: ShardedDecisions
    """Only a reducer that can shard the gradient has them."""

    def __init__(self, params: Sequence[torch.nn.Parameter], client: WorkerClient) -> None:
        self.params = list(params)
        self.num_shared = len(self.params)
        self.buckets = Buckets()
        self._client = client
        self.views: list[torch.Tensor] = []

    @property
    def may_overlap(self) -> bool:
        """Whether buckets may be sent during backward."""
        return False

    def add(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """Add trainable parameters, each with a compression rule. The other members learn of it in the next sum."""
        self.params += params
        self.num_shared = len(self.params)

    def prepare(self, arrivals: Sequence[int]) -> None:  # noqa: B027
        """Fix ``buckets`` after a backward whose gradients arrived in this order. Collective."""

    def start(self, begin: int, stop: int) -> None:  # noqa: B027
        """Start summing the next buckets, from ``begin`` up to ``stop``."""

    def facts(self) -> Fields:
        """Return values to share with the other members. They come back in `GroupSum.facts`."""
        return {}

    def wait(self, handles: Sequence[RequestHandle] = ()) -> bool:
        """Wait for the started sums and for ``handles``. Returns whether it also waited for the device."""
        self._client.control.wait("the gradients of the group", handles=handles)
        return False

    @abc.abstractmethod
    def finish(self, summed: GroupSum) -> Sequence[bool]:
        """Turn the sums into means. Returns, per parameter, whether any member had a gradient. Collective."""

    def note_scaled(self) -> None:  # noqa: B027
        """Record that the script multiplies gradients by a loss scale or by its own weights."""

    def wait_free(self) -> None:  # noqa: B027
        """Wait until the buffers may be written again after a step."""

    def reset(self, *, discarded: bool) -> None:  # noqa: B027
        """End a step. ``discarded`` says whether its gradient was summed and then discarded."""

    def close(self) -> None:  # noqa: B027
        """Release the resources after the last sum."""


class LocalReducer(Reducer):
    """The reducer of a single-worker job. It has no buffers."""

    def finish(self, summed: GroupSum) -> Sequence[bool]:
        return summed.present


# --- sharded gradients -------------------------------------------------------------------------------
# Clips and unscales a sharded gradient. Both need the whole gradient, so they are collective over the group.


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
