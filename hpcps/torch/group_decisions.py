"""What the members of a group decide together about a gradient, and what each does to its part.

Members without samples follow what the others decide, to the end of the step: their scripts do not run meanwhile. Where
each member holds a part only, whoever needs all of it, to clip it or to see whether it is finite, decides with the
others too; the push of a shard waits for its own sum alone.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator, Sequence

import numpy as np
import torch

from hpcps.errors import DataError
from hpcps.torch.flat import FlatTensors
from hpcps.worker.client import Array, RequestHandle, WorkerClient

__all__ = ["Decisions", "ShardedDecisions"]


class _Wish(enum.IntEnum):
    """What members want to do with the gradient."""

    COMMIT = 0
    DISCARDED = 1
    CLIP = 2
    UNSCALE = 3


class Decisions:
    """Whether a step counts, for the members that had no part in it.

    Args:
        client: this worker's end.
    """

    def __init__(self, client: WorkerClient) -> None:
        self._client = client
        self._num_params = self._num_computing = 0
        self._computes = False
        self.is_open = False
        """Members without samples wait for what the others decide."""

    def begin(self, *, num_computing: int, computes: bool) -> None:
        """A gradient is summed; so many members had samples, and this one had or not."""
        self._num_computing, self._computes = num_computing, computes
        self.is_open = num_computing < len(self._client.group.workers)

    def clip(self, max_norm: float) -> torch.Tensor:
        """Scale an owned gradient so that its norm is at most this; returns the norm before. Collective."""
        return torch.tensor(self._decide(_Wish.CLIP if self._computes else None, max_norm)[1])

    def unscale(self, indices: Sequence[int], factor: float) -> bool:
        """Multiply the owned gradients of some parameters; tells whether all of them are finite. Collective."""
        return math.isfinite(self._decide(_Wish.UNSCALE, factor, indices)[1])

    def end(self, *, commits: bool) -> None:
        """The step is over for those who computed: tell the others whether it counts."""
        if self.is_open and self._computes:
            self.is_open = False
            self._decide(_Wish.COMMIT if commits else _Wish.DISCARDED)

    def follow(self) -> bool:
        """Without samples: do what the others decide until the step is over. Returns: whether it counts."""
        while self.is_open:
            wish, _ = self._decide(None)
            self.is_open = wish not in (_Wish.COMMIT, _Wish.DISCARDED)
            if wish is _Wish.DISCARDED:
                return False
        return True

    # --- inside ----------------------------------------------------------------------------------------

    def _decide(self, wish: _Wish | None, value: float = 0.0, indices: Sequence[int] = ()) -> tuple[_Wish, float]:
        """One decision of the group, and the norm that it saw. Collective: all members."""
        num_params, num_wishes = self._num_params, len(_Wish)
        words = np.zeros(num_wishes + 1 + 2 * num_params)
        if wish is not None:
            words[wish], words[num_wishes] = 1.0, value / self._num_computing
            words[num_wishes + 1 :][list(indices)] = 1.0
        if wish is None or wish in (_Wish.CLIP, _Wish.UNSCALE):
            words[num_wishes + 1 + num_params :] = self._squares()
        self._client.control.wait("a decision of the group", handles=(self._client.allreduce(words),))
        counts = words[:num_wishes]
        made = _Wish(int(counts.argmax()))
        if counts[made] != self._num_computing:
            raise DataError(
                f"cannot go on with a step at rank {self._client.rank}: {counts[made]:g} of {self._num_computing}"
                f" workers want to {made.name.lower()}, others something else; clip, unscale and step on all of them"
            )
        value = words[num_wishes]
        chosen, squares = words[num_wishes + 1 :][:num_params] > 0, words[num_wishes + 1 + num_params :]
        if made is _Wish.CLIP:
            norm = math.sqrt(squares.sum())
            factor = torch.tensor(value / (norm + 1e-6), device="cpu").clamp(max=1.0).item()
            self._scale(range(num_params), factor)
        elif made is _Wish.UNSCALE:
            norm = math.sqrt(squares[chosen].sum())
            self._scale(np.nonzero(chosen)[0].tolist(), value)
        else:
            norm = 0.0
        return made, norm

    def _squares(self) -> Array:
        """Sums of squares of what this member holds, by parameter."""
        return np.zeros(self._num_params)

    def _scale(self, indices: Sequence[int], factor: float) -> None:
        """Multiply what this member holds of some parameters."""


class ShardedDecisions(Decisions):
    """The same where a member may hold only the parts of the gradient that it pushes.

    Args:
        client: this worker's end.
        flat: the model's flat space.
        shards: the flat gradients of every shard, by key.
    """

    def __init__(self, client: WorkerClient, flat: FlatTensors, shards: Sequence[Array]) -> None:
        super().__init__(client)
        self._flat = flat
        self._shards = shards
        self._num_params = len(flat.params)
        self._sums: dict[int, RequestHandle] = {}
        """By shard: sums that nobody waited for yet."""
        self._divisors: Sequence[float] = ()

    def expect(self, sums: dict[int, RequestHandle], divisors: Sequence[float]) -> None:
        """Sums are under way, by shard, which these numbers turn into means."""
        self._sums, self._divisors = dict(sums), divisors

    def wait(self, key: int) -> None:
        """Wait for the sum of a shard that this member pushes."""
        handle = self._sums.pop(key, None)
        if handle is not None:
            self._client.control.wait("the gradients of the group", handles=(handle,))
            if self._divisors[key] != 1.0:
                self._shards[key][:] /= self._divisors[key]

    def _parts(self, index: int) -> Iterator[Array]:
        """What this member holds of a parameter's gradient."""
        for key in self._flat.keys_of[index]:
            if self._client.owns(key):
                self.wait(key)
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
    """Sum of squares, of large numbers too."""
    square = float(np.dot(part, part))
    return square if math.isfinite(square) else float(np.dot(part.astype(np.float64), part.astype(np.float64)))
