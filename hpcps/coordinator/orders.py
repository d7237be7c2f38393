"""Epochs whose order a script's sampler draws: their lengths, and a check that all workers drew the same."""

from __future__ import annotations

from hpcps.coordinator.batches import Pass
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import STREAM_SAMPLES, AssignmentRequest
from hpcps.protocol.order_messages import SAME_ORDER, OrderDigest, OrderLength

__all__ = ["Orders"]


class Orders:
    """What the workers have reported about their samplers."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._lengths: dict[tuple[int, int], OrderLength] = {}
        """The latest report, by loader and world rank."""
        self._digests: dict[tuple[int, int, int], list[OrderDigest]] = {}
        """By loader, epoch and first batch, until all workers have reported."""

    def on_length(self, message: OrderLength) -> None:
        """Record where a worker's epoch ends."""
        self._lengths[message.loader, message.rank] = message

    def resize(self, request: AssignmentRequest, pass_: Pass) -> None:
        """Give a pass the length that the requesting worker reported. A worker that is ahead may know it first."""
        known = self._lengths.get((request.loader, request.rank))
        if known is not None and known.epoch == request.epoch and (known.length < STREAM_SAMPLES or not pass_.num_made):
            pass_.num_samples = known.length

    def check(self, message: OrderDigest) -> None:
        """Compare a worker's batches with those of the first worker that reported them.

        Raises:
            DataError: they differ.
        """
        key = message.loader, message.epoch, message.first
        arrived = self._digests.setdefault(key, [])
        arrived.append(message)
        if len(arrived) == self._num_workers:
            del self._digests[key]
        if message.digest != arrived[0].digest:
            raise DataError(
                f"cannot split the batches of loader {message.loader}: in epoch {message.epoch + 1} the sampler of rank"
                f" {message.rank} yields other indices than that of rank {arrived[0].rank}, need the same;"
                f" {SAME_ORDER}",
                rank=message.rank,
            )
