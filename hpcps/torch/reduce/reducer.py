"""The interface through which `GroupGradients` sums gradients over a group, and its single-worker version."""

from __future__ import annotations

import abc
from collections.abc import Sequence

import torch

from hpcps.torch.reduce.group_decisions import ShardedDecisions
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import RequestHandle, WorkerClient
from hpcps.worker.columns import Fields
from hpcps.worker.step_state import GroupSum

__all__ = ["LocalReducer", "Reducer"]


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
