"""Collective decisions of a group about its gradient: commit, discard, clip or unscale.

Members without samples follow the others' decisions until the step ends, and their scripts do not run meanwhile. With
sharded gradients, clipping and the finiteness check need the whole gradient and are collective too.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from hpcps.errors import DataError
from hpcps.torch.model.flat import FlatTensors
from hpcps.worker.client import Array, WorkerClient

__all__ = ["Decisions", "ShardedDecisions"]


class _Action(enum.IntEnum):
    """What a member wants to do with the gradient."""

    COMMIT = 0
    DISCARD = 1
    CLIP = 2
    UNSCALE = 3


class Decisions:
    """Tells the members without samples whether a step is committed."""

    def __init__(self, client: WorkerClient) -> None:
        self._client = client
        self._num_params = self._num_computing = 0
        self._computes = False
        self.is_open = False
        """Whether members without samples are waiting for a decision."""

    def begin(self, *, num_computing: int, computes: bool) -> None:
        """Start a step in which ``num_computing`` members had samples; ``computes`` says whether this one did."""
        self._num_computing = num_computing
        self._computes = computes
        self.is_open = num_computing < len(self._client.group.workers)

    def clip(self, max_norm: float) -> torch.Tensor:
        """Clip a sharded gradient to ``max_norm`` and return its norm before clipping. Collective."""
        return torch.tensor(self._decide(_Action.CLIP if self._computes else None, max_norm)[1])

    def unscale(self, indices: Sequence[int], factor: float) -> bool:
        """Multiply the sharded gradients of some parameters and return whether all are finite. Collective."""
        return math.isfinite(self._decide(_Action.UNSCALE, factor, indices)[1])

    def end(self, *, commits: bool) -> None:
        """End the step on a member that had samples, and tell the others whether it is committed."""
        if self.is_open and self._computes:
            self.is_open = False
            self._decide(_Action.COMMIT if commits else _Action.DISCARD)

    def follow(self) -> bool:
        """On a member without samples, follow the others until the step ends. Returns whether it is committed."""
        while self.is_open:
            action, _ = self._decide(None)
            self.is_open = action not in (_Action.COMMIT, _Action.DISCARD)
            if action is _Action.DISCARD:
                return False
        return True

    # --- internals -------------------------------------------------------------------------------------

    def _decide(self, action: _Action | None, value: float = 0.0, indices: Sequence[int] = ()) -> tuple[_Action, float]:
        """Agree on one action and apply it. Returns the action and the gradient norm. Collective over the group."""
        num_params = self._num_params
        num_actions = len(_Action)
        votes = np.zeros(num_actions + 1 + 2 * num_params)
        if action is not None:
            votes[action] = 1.0
            votes[num_actions] = value / self._num_computing
            votes[num_actions + 1 :][list(indices)] = 1.0
        if action is None or action in (_Action.CLIP, _Action.UNSCALE):
            votes[num_actions + 1 + num_params :] = self._squares()
        self._client.control.wait("a decision of the group", handles=(self._client.allreduce(votes),))
        counts = votes[:num_actions]
        agreed = _Action(int(counts.argmax()))
        if counts[agreed] != self._num_computing:
            raise DataError(
                f"cannot continue the step at rank {self._client.rank}: {counts[agreed]:g} of {self._num_computing}"
                f" workers want to {agreed.name.lower()}, others something else; clip, unscale and step on all of them"
            )
        value = votes[num_actions]
        chosen = votes[num_actions + 1 :][:num_params] > 0
        squares = votes[num_actions + 1 + num_params :]
        if agreed is _Action.CLIP:
            norm = math.sqrt(squares.sum())
            factor = torch.tensor(value / (norm + 1e-6), device="cpu").clamp(max=1.0).item()
            self._scale(range(num_params), factor)
        elif agreed is _Action.UNSCALE:
            norm = math.sqrt(squares[chosen].sum())
            self._scale(np.nonzero(chosen)[0].tolist(), value)
        else:
            norm = 0.0
        return agreed, norm

    def _squares(self) -> Array:
        """Return this member's sum of squared gradient elements per parameter."""
        return np.zeros(self._num_params)

    def _scale(self, indices: Sequence[int], factor: float) -> None:
        """Multiply this member's part of some parameters' gradients."""


class ShardedDecisions(Decisions):
    """Decisions for a group whose members may hold only the gradient shards that they push.

    Args:
        client: this worker's client.
        flat: the model's flat buffers.
        shards: the flat gradient of every shard, by key.
    """

    def __init__(self, client: WorkerClient, flat: FlatTensors, shards: Sequence[Array]) -> None:
        super().__init__(client)
        self._flat = flat
        self._shards = shards
        self._num_params = len(flat.params)

    def _parts(self, index: int) -> Iterator[Array]:
        """Yield the pieces of a parameter's gradient that this member holds."""
        for key in self._flat.keys_of[index]:
            if self._client.owns(key):
                for piece in self._client.route.shards[key].pieces:
                    if piece.tensor == index:
                        yield self._shards[key][piece.offset : piece.offset + piece.numel]

    def _squares(self) -> Array:
        sums = [sum(map(_square, self._parts(index))) for index in range(len(self._flat.params))]
        return np.array(sums, np.float64)

    def _scale(self, indices: Sequence[int], factor: float) -> None:
        with np.errstate(over="ignore", invalid="ignore"):
            for index in indices:
                for part in self._parts(index):
                    part *= part.dtype.type(factor)


def _square(part: Array) -> float:
    """Return the sum of squares, recomputed in float64 if it overflows."""
    square = float(np.dot(part, part))
    return square if math.isfinite(square) else float(np.dot(part.astype(np.float64), part.astype(np.float64)))
