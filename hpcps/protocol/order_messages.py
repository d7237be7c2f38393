"""Control messages about the samples of an epoch and their order, which must be the same on every worker."""

from __future__ import annotations

from hpcps.protocol.control_base import ControlMessage, Natural

__all__ = ["SAME_ORDER", "OrderDigest", "SampleSketch"]

SAME_ORDER = (
    "give every worker the same sampler, seed its generator identically or leave it unset, and call set_epoch on all"
    " workers"
)
"""The remedy for orders that differ."""


class OrderDigest(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: the digest of consecutive global batches, which must be equal on all workers.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        epoch: the epoch, from 0.
        first: index of the first of these batches.
        digest: a digest of their sizes and sample indices.
    """

    rank: Natural
    loader: Natural
    epoch: Natural
    first: Natural
    digest: str


class SampleSketch(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: a summary of some samples, which must be the same ones on all workers.

    Args:
        rank: world rank of the worker.
        loader: index of the loader.
        epoch: the epoch, from 0.
        start: position of the global batch of a stream that they are from.
        count: samples that the stream has in that batch.
        fields: by field of a sample, a little-endian float64 for each bucket of samples.
        is_early: only the count is valid; the fields follow unless the script only peeks at the batch.
        is_stream: False for a map-style dataset, which has one sketch.
        must_differ: the fields are digests of batches that the script has made without a loader.
    """

    rank: Natural
    loader: Natural
    epoch: Natural = 0
    start: Natural = 0
    count: Natural = 0
    fields: dict[str, bytes]
    is_early: bool = False
    is_stream: bool = True
    must_differ: bool = False
