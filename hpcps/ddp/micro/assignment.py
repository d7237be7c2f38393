"""The workers' agreement on who runs which micro-batch of a step, and the transfer of reassigned ones.

Each worker contributes one row of numbers: its cost model, its memory limits, and the size and features of each batch
that it has drawn. Every decision follows from the rows alone, so all workers compute the same assignment without a
coordinator. A batch may be reassigned only if it can be packed and fits in the receiver's memory, and its transfer
counts as part of its time. Nothing is reassigned in a step for which the workers have drawn different numbers of
batches.

A worker's last batch is never reassigned, and runs last: the script's variables then end a step as under torchrun.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from hpcps.ddp.mail import Mail
from hpcps.ddp.micro.packing import Packed, Packer, Unsendable
from hpcps.engine.device.devices import activation_headroom
from hpcps.engine.nested import leading_length, tensors_in
from hpcps.policy.dealing import NUM_FEATURES, CostFit, Floats, Ints, deal, predict
from hpcps.worker.columns import RowFormat, Rows
from hpcps.worker.context import WorkerContext

__all__ = ["Assigner", "Assignment", "features_of"]

_HEAD = RowFormat("count", "classes", "s_per_byte", "num_steps", coefficients=NUM_FEATURES, limits=NUM_FEATURES)
"""The start of a worker's row. A `_BATCH` follows for each batch."""
_BATCH = RowFormat("bytes", "samples", features=NUM_FEATURES)
_UNLIMITED = 1e30
_KEY = sys.maxsize, 0, "micro-batch"
"""Of no step, so these messages never become stale."""


def features_of(batch: object) -> Floats:
    """Return the features from which the cost and the memory of a batch are estimated."""
    shapes = [(each.numel(), each.size(1) if each.dim() > 1 else 1) for each in tensors_in(batch) if not each.is_nested]
    return np.array([1.0, sum(numel for numel, _ in shapes), sum(numel * length for numel, length in shapes)])


@dataclass(frozen=True, slots=True)
class Assignment:
    """The micro-batches that one worker runs. A received one is unpacked when its turn comes."""

    batches: Iterator[Any]
    sizes: list[int]
    has_reassigned: bool
    """Whether a batch has been reassigned on any worker."""
    origins: list[tuple[int, int]]
    """For each batch: the worker that has drawn it, and its place among that worker's."""
    heads: Rows
    """Each worker's columns."""
    table: Rows
    """The columns of all workers' batches; ``bytes`` is 0 for one that cannot be sent."""


class Assigner:
    """One worker's part of the agreement.

    Attributes:
        unsendable: what keeps a batch of the latest step from being sent, or "".
    """

    def __init__(self, worker: WorkerContext, mail: Mail) -> None:
        self.unsendable = ""
        self._worker = worker
        self._packer = Packer()
        self._fit = CostFit()
        self._largest = np.zeros(NUM_FEATURES)
        """The features of the largest batches that have run beside the optimizer's state."""
        self._limits = np.zeros(NUM_FEATURES)
        self._mail = mail
        self._num_slots = 0
        self._num_steps = 0

    def learn(self, features: Floats, seconds: Floats, *, device: torch.device) -> None:
        """Record the micro-batches that this worker has run in a step. A time of 0 does not show the speed."""
        capacity = self._worker.config.capacity
        self._num_steps += 1
        if capacity.rebalance or self._num_steps <= capacity.settle_steps:
            self._fit.add_step(features[seconds > 0], seconds[seconds > 0])
        largest = features.max(axis=0)
        headroom = activation_headroom(device)
        # The peak of the first step lacks the optimizer's state, and a script may allocate more at any time.
        if self._num_steps > 1:
            self._largest = np.maximum(self._largest, largest)
        elif math.isfinite(headroom):
            headroom = 1.0
        self._limits = np.maximum(self._largest, largest * min(headroom, _UNLIMITED))

    def assign(
        self, drawn: Sequence[Any], device: torch.device, *, num_steps: int, speeds: Sequence[float] = ()
    ) -> Assignment:
        """Assign the batches of a step, and send reassigned ones. Collective over the workers.

        Args:
            drawn: this worker's batches under torchrun.
            device: the model's.
            num_steps: its steps per epoch.
            speeds: relative speeds that replace the measured ones.
        """
        self.unsendable = ""
        packed = [self._pack(batch) for batch in drawn]
        heads, table, owners = self._offer(drawn, packed, num_steps)
        runners = self._runners(heads, table, owners, speeds)
        index = self._worker.worker_index
        is_own = owners == index
        kept = []
        for batch, parts, runner in zip(drawn, packed, runners[is_own].tolist(), strict=True):
            if runner == index:
                kept.append(batch)
            else:
                self._mail.send(runner, _KEY, parts or ())
        received = np.flatnonzero((runners == index) & ~is_own)

        def batches() -> Iterator[Any]:
            yield from kept[:-1]
            for owner in owners[received].tolist():  # these have travelled meanwhile
                yield self._packer.unpack(self._mail.receive(owner, _KEY), device)
            yield kept[-1]

        rows = np.insert(np.flatnonzero((runners == index) & is_own), -1, received)
        places = rows - np.searchsorted(owners, owners[rows])
        origins = list(zip(owners[rows].tolist(), places.tolist(), strict=True))
        sizes = table["samples"][rows].astype(int).tolist()
        return Assignment(batches(), sizes, bool((runners != owners).any()), origins, heads, table)

    def _offer(
        self, batches: Sequence[Any], packed: Sequence[Packed | None], num_steps: int
    ) -> tuple[Rows, Rows, Ints]:
        """Return each worker's columns, those of all batches, and the owner of each batch."""
        entries: list[float] = []
        for batch, each in zip(batches, packed, strict=True):
            num_bytes = sum(part.nbytes for part in each or ())
            entries += _BATCH.pack(bytes=num_bytes, samples=leading_length(batch) or 1, features=features_of(batch))
        head = _HEAD.pack(
            count=len(batches),
            classes=self._packer.digest,
            s_per_byte=max(self._mail.s_per_byte()),
            num_steps=num_steps,
            coefficients=self._fit.coefficients,
            limits=self._limits,
        )
        rows = self._gather(head, entries)
        heads = _HEAD.unpack(rows[:, : _HEAD.width])
        counts = heads["count"].astype(np.int64)
        if counts.max() > self._num_slots:
            self._num_slots = int(counts.max())
            rows = self._gather(head, entries)
        slots = rows[:, len(head) :].reshape(len(rows), self._num_slots, _BATCH.width)
        table = _BATCH.unpack(slots[np.arange(self._num_slots) < counts[:, None]])
        return heads, table, np.repeat(np.arange(len(rows)), counts)

    def _pack(self, batch: object) -> Packed | None:
        try:
            return self._packer.pack(batch)
        except Unsendable as error:
            self.unsendable = str(error)
            return None

    def _gather(self, head: Sequence[float], entries: Sequence[float]) -> Floats:
        width = self._num_slots * _BATCH.width
        row = [*head, *entries[:width], *[0.0] * (width - len(entries))]
        with self._worker.metrics.waiting():
            return self._worker.client.gather(row, "the other workers' micro-batches")

    def _runners(self, heads: Rows, table: Rows, owners: Ints, speeds: Sequence[float]) -> Ints:
        config = self._worker.config
        features = table["features"]
        coefficients = heads["coefficients"]
        transfer_s = table["bytes"] * heads["s_per_byte"].max()
        is_measured = bool(coefficients.any(axis=1).all())
        if not speeds and (self._num_steps < config.capacity.settle_steps or not is_measured):
            speeds = config.capacity.prior
        if speeds:
            coefficients = np.outer(1 / np.array(speeds), [0.0, 1.0, 0.0])
            transfer_s = np.zeros(len(features))
        # With unequal counts, the workers' losses may be divided by different numbers.
        if np.ptp(heads["count"]) or np.ptp(heads["classes"]) or not (speeds or is_measured):
            return owners
        fits = (features[None] <= heads["limits"][:, None]).all(axis=2) & (table["bytes"] > 0)
        fits[:, np.cumsum(np.bincount(owners)) - 1] = False
        seconds = predict(coefficients, features)
        is_own = owners == np.arange(len(heads))[:, None]
        seconds = np.where(is_own, seconds, np.where(fits, seconds + transfer_s, np.inf))
        caps = np.array(config.partition.caps or [0] * len(heads), np.int64)
        num_samples = int(table["samples"].sum())
        caps = np.minimum(*(np.where(each, each, num_samples) for each in (caps, config.partition.max_batch_size)))
        return deal(seconds, owners, max_counts=caps * len(features) // num_samples)
