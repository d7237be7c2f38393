"""Control messages about the order of samples in an epoch, if a script's sampler draws it on every worker."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.protocol.control_base import ControlMessage

__all__ = ["SAME_ORDER", "OrderDigest", "OrderLength"]

SAME_ORDER = (
    "give every worker the same sampler, seed its generator identically or leave it unset, and call set_epoch on all"
    " workers"
)
"""The remedy for orders that differ."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderLength(ControlMessage):
    """Worker to coordinator, before it requests the batches concerned: where an epoch ends.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        epoch: the epoch, from 0.
        length: positions to assign; ``STREAM_SAMPLES``: the end is not known yet.
        num_samples: samples at these positions, for the progress line; 0: unknown.
    """

    rank: int
    loader: int
    epoch: int
    length: int
    num_samples: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderDigest(ControlMessage):
    """Worker to coordinator: the digest of consecutive global batches, which must be equal on all workers.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        epoch: the epoch, from 0.
        first: index of the first of these batches.
        digest: a digest of their sizes and sample indices.
    """

    rank: int
    loader: int
    epoch: int
    first: int
    digest: str
