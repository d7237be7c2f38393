"""Control messages about the samples of an epoch and their order, which must be the same on every worker."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from hpcps.protocol.control_base import ControlMessage, Natural

__all__ = ["SAME_ORDER", "OrderDigest", "SampleSketch", "differing_fields", "varies"]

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


# --- comparing sketches ------------------------------------------------------------------------------
# Compares the ``fields`` of two summaries of samples, which have little-endian float64 numbers by name.


_ROUNDING_FRAC = 1e-6
_SPREAD_FRAC = 1e-4


def differing_fields(ours: Mapping[str, bytes], theirs: Mapping[str, bytes]) -> list[str]:
    """Return the names of the fields that both have, with other numbers."""
    return [
        name for name, data in ours.items() if len(data) == len(theirs.get(name, b"")) and _differs(data, theirs[name])
    ]


def varies(data: bytes) -> bool:
    """Whether the numbers of a field differ by more than the rounding of their sums."""
    numbers = np.frombuffer(data, "<f8")
    return bool(np.ptp(numbers) > 1e-12 * abs(numbers[0]))


def _differs(ours: bytes, theirs: bytes) -> bool:
    """Only whole numbers must be exact: the last bits of computed floats depend on the CPU."""
    if ours == theirs:
        return False
    one, other = np.frombuffer(ours, "<f8"), np.frombuffer(theirs, "<f8")
    are_whole = (one == np.floor(one)) & (other == np.floor(other))
    tolerance = np.where(are_whole, 0.0, _SPREAD_FRAC * np.ptp(one) + _ROUNDING_FRAC * np.abs(one))
    return bool((np.abs(other - one) > tolerance).any())
