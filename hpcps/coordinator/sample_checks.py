"""Compares each worker's samples with those that were reported first. No worker waits for the comparison.

A worker keeps only its slice of every global batch, so data that the script has split by worker would lose samples.
Any difference beyond rounding is refused. Samples are read with the same global random numbers on all workers.
"""

from __future__ import annotations

from collections import defaultdict

from hpcps.errors import DataError
from hpcps.protocol.order_messages import SAME_ORDER, OrderDigest, SampleSketch
from hpcps.protocol.sample_numbers import differing_fields

__all__ = ["SampleChecks"]

_REMEDY = (
    "do not split the data by worker: give every worker all samples in the same order, from one seed, or pass all files"
    " to ht.FileDataset, of which each worker reads only its part"
)


class SampleChecks:
    """The sample comparisons of a job's workers."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._arrived: dict[tuple[int, int, int, bool], dict[int, SampleSketch]] = defaultdict(dict)
        """By place and by rank, until all workers have reported."""
        self._own_batches: dict[bytes, int] = {}
        """The first rank with each digest."""
        self._orders: dict[tuple[int, int, int], list[OrderDigest]] = defaultdict(list)
        """By loader, epoch and first batch, until all workers have reported."""

    def check_order(self, message: OrderDigest) -> None:
        """Raise `DataError` if another worker's sampler has drawn other batches."""
        place = message.loader, message.epoch, message.first
        arrived = self._orders[place]
        arrived.append(message)
        if len(arrived) == self._num_workers:
            del self._orders[place]
        if message.digest != arrived[0].digest:
            raise DataError(
                f"cannot split the batches of loader {message.loader}: in epoch {message.epoch + 1} the sampler of rank"
                f" {message.rank} yields other indices than that of rank {arrived[0].rank}, need the same;"
                f" {SAME_ORDER}",
                rank=message.rank,
            )

    def check(self, sketch: SampleSketch) -> None:
        """Raise `DataError` if another worker has other samples at the same place, or the same own batches."""
        if sketch.must_differ:
            if (rank := self._own_batches.setdefault(sketch.fields["inputs"], sketch.rank)) != sketch.rank:
                raise DataError(
                    f"cannot train without a DistributedLoader: ranks {rank} and {sketch.rank} give their models the"
                    " same batches, so one worker would learn as much; use ht.DistributedLoader, or give each worker"
                    " its own samples, as with torch.manual_seed(seed + job.worker_index) before the loop",
                    rank=sketch.rank,
                )
            return
        place = sketch.loader, sketch.epoch, sketch.start, sketch.is_early
        arrived = self._arrived[place]
        arrived[sketch.rank] = sketch
        if len(arrived) == self._num_workers:
            del self._arrived[place]
        if reason := _difference(next(iter(arrived.values())), sketch):
            raise DataError(
                f"cannot split the {'stream' if sketch.is_stream else 'dataset'} of loader {sketch.loader}: it differs"
                f" between workers, so samples would be dropped: {reason}",
                rank=sketch.rank,
            )


def _difference(first: SampleSketch, other: SampleSketch) -> str:
    if first.count != other.count:
        short, long = sorted((first, other), key=lambda each: each.count)
        length = short.start + short.count
        return f"it ends after {length} samples on rank {short.rank}, and continues on rank {long.rank}; {_REMEDY}"
    names = differing_fields(first.fields, other.fields)
    place = ""
    if first.is_stream:  # a dataset leaves out its random fields, whereas a field that a stream lacks is a difference
        names += sorted(first.fields.keys() ^ other.fields.keys())
        place = f" within the first {first.start + first.count} samples of epoch {first.epoch + 1}"
    if not names:
        return ""
    return (
        f"ranks {first.rank} and {other.rank} have other values in {', '.join(names[:3])}{place}; {_REMEDY}. If they"
        " differ only by random augmentation, seed its generator identically, or pass check_samples=False"
    )
