"""Checks that all workers have the same data and the same control flow, so that a mistake raises instead of hanging.

A worker that skips a collective would leave the others waiting forever. Each worker therefore
describes its loaders and numbers its collective operations, and the coordinator compares each description with the
first one that arrived. No worker waits for this comparison. It shows which ranks differ, but not which one is right.
"""

from __future__ import annotations

import math
from collections import defaultdict

from hpcps.coordinator.batches import Loader
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import ControlFlowCheck, LoaderOpen, LongWait
from hpcps.protocol.order_messages import SAME_ORDER, OrderDigest, SampleSketch, differing_fields

__all__ = ["ControlFlow", "SampleChecks", "check_same_data"]


def check_same_data(message: LoaderOpen, known: Loader) -> None:
    """Compare a worker's loader with that of the first worker that opened it.

    Raises:
        DataError: they differ in size, global batch size or samples.
    """
    if (known.num_samples, known.global_batch) != (message.num_samples, message.global_batch):
        raise DataError(
            f"cannot split the batches of loader {message.loader}: rank {message.rank} has {message.num_samples}"
            f" samples and global batch {message.global_batch}, others {known.num_samples} and {known.global_batch};"
            " build the same dataset on every worker, from one seed",
            rank=message.rank,
        )
    if known.samples != message.samples:
        raise DataError(
            f"cannot split the batches of loader {message.loader}: the samples of rank {message.rank} differ from"
            " those of the other workers; call torch.manual_seed(0) on all workers before the data is generated or"
            " split, and read the same files",
            rank=message.rank,
        )


class ControlFlow:
    """Compares the workers' sequences of collective operations."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._arrived: dict[int, list[ControlFlowCheck]] = {}
        """By index of an operation that not all workers have reached: the messages so far, in order of arrival."""
        self._furthest: dict[tuple[int, int], tuple[LongWait, LongWait]] = {}
        """By generation and group: the reports with the most collectives, and with the most sums."""

    def check_wait(self, message: LongWait) -> None:
        """Raise `DataError` if one member of a group waits in a collective, and another for that member's gradient."""
        key = message.generation, message.group
        in_collective, in_sum = self._furthest.get(key, (message, message))
        in_collective = max(in_collective, message, key=lambda each: (each.num_collectives, -each.num_sums))
        in_sum = max(in_sum, message, key=lambda each: (each.num_sums, -each.num_collectives))
        self._furthest[key] = in_collective, in_sum
        if in_collective.num_collectives > in_sum.num_collectives and in_sum.num_sums > in_collective.num_sums:
            raise DataError(
                f"cannot continue at rank {in_collective.rank}: it {in_collective.collective}, while rank {in_sum.rank}"
                " waits for its gradient; all workers must follow the same control flow: make calls such as job.mean on"
                " all workers, also in a batch that one skips, or skip it on all with job.any(flag)",
                rank=in_collective.rank,
            )

    def check(self, message: ControlFlowCheck) -> None:
        """Compare a worker's next operation with that of the first worker to reach it.

        Raises:
            DataError: the operations differ, which would deadlock, or the optimizers' hyperparameters differ.
        """
        arrived = self._arrived.setdefault(message.index, [])
        arrived.append(message)
        first = arrived[0]
        if len(arrived) == self._num_workers:
            del self._arrived[message.index]
        if first.operation != message.operation:
            raise DataError(
                f"cannot continue at rank {message.rank}: it {message.operation}, while rank {first.rank}"
                f" {first.operation}; all"
                " workers must follow the same control flow: only print and save under 'if job.is_first', and branch"
                " on values that are equal on all workers, such as job.any(flag)",
                rank=message.rank,
            )
        for expected, got in zip(first.options, message.options, strict=True):
            differs = not (math.isclose(expected, got, rel_tol=1e-6) or math.isnan(expected))
            if differs and first.num_steps == message.num_steps:
                raise DataError(
                    f"cannot continue training at rank {message.rank}: its optimizer has {got:g} where that of rank"
                    f" {first.rank} has {expected:g}, after {first.num_steps} steps each; pass a loss-driven scheduler"
                    " the same loss on all workers, with job.mean(loss)",
                    rank=message.rank,
                )


# --- samples -----------------------------------------------------------------------------------------
# Compares each worker's samples with those that were reported first. No worker waits for the comparison.
#
# A worker keeps only its slice of every global batch, so data that the script has split by worker would lose samples.
# Any difference beyond rounding is refused. Samples are read with the same global random numbers on all workers.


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
