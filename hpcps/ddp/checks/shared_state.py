"""The last check of balancing: state that is equal on all ranks under torchrun must stay equal.

It does not matter whether batches are split or reassigned, nor what the analyses of the script have concluded. The
state is every tensor of the process that is the same on all workers after the first steps, up to rounding: parameters,
buffers, optimizer state, averages and teachers. Workers find their counterparts by value.

    first update    makes the optimizer's state; then the tensors are collected (``tensor_slots.py``)
    second update   shows which of them change; then the workers agree on those that are equal
    uneven steps    they compare them after 1, 2, 4, 8 and then every 16 steps

A tensor that changed alike on all workers is certainly replicated, so its drift ends the job. One that was *idle* may
be updated only now and then, or may be meant to differ later. Its drift therefore only stops the reassignment.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.ddp.checks.fingerprints import NUM_PROJECTIONS, Fingerprint, fingerprint, is_readable
from hpcps.ddp.checks.tensor_slots import Slot, evenly_spaced, slots_of
from hpcps.ddp.loss.weights import Floats
from hpcps.errors import DataError
from hpcps.torch.trace.op_trace import untraced
from hpcps.worker.context import WorkerContext

__all__ = ["SharedState"]

_CHECK_INTERVAL = 16
_LAST_CHECK = 64
"""Uneven steps after which a drift no longer ends the job: a script may later make its ranks differ on purpose."""
_DRIFT_FRAC = 0.05
"""The difference between workers, beyond rounding and as a fraction of a tensor's own change, that is a drift."""
_MAX_DELAY_STEPS = 24
"""Steps for which splitting waits for two updates. A loss scaler may skip the first 16."""
_MAX_SEARCH_STEPS = 256
_NUM_PROBES = 4
"""Trained parameters that show an update."""


class SharedState:
    """One worker's part.

    Args:
        worker: this worker.
        find: returns the tensors, modules and optimizers to look at.

    Attributes:
        drifted: the name of an idle tensor that has begun to differ since a reassignment, or "". All workers agree.
    """

    def __init__(self, worker: WorkerContext, find: Callable[[], Iterable[Any]]) -> None:
        self.drifted = ""
        self._worker = worker
        self._find = find
        self._slots: list[Slot] = []
        self._counterparts: dict[int, list[int]] | None = None
        """By each of the first worker's slots that is equal everywhere: this worker's slots with the same values."""
        self._idle: set[int] = set()
        """Those of its keys that have not changed in the first steps."""
        self._due: list[int] = []
        """Those that the current step compares."""
        self._latest: dict[int, Fingerprint | None] = {}
        self._before_backward: list[Fingerprint | None] = []
        self._is_in_backward = False
        self._probe: list[bytes] = []
        self._may_update = True
        self._num_updates = 0
        self._num_steps = 0
        self._num_uneven = 0
        self._has_begun = False

    @property
    def may_split(self) -> bool:
        """Whether the first steps that this worker needs are over."""
        return self._num_updates >= 2 or self._num_steps >= _MAX_DELAY_STEPS or not self._may_update

    def begin_forward(self, trained: Iterable[torch.Tensor]) -> None:
        """Run before a training forward pass. Between two steps the script's state is at rest."""
        if self._has_begun:
            return
        self._has_begun = True
        if self._counterparts is not None:
            self._latest = {each: self._slots[each].read() for key in self._due for each in self._counterparts[key]}
        elif self._num_updates < 2 and self._is_updated(trained):
            self._num_updates += 1
            if self._num_updates == 1:
                self._slots = slots_of(self._find())
            else:
                self._note_changes()
        elif self._num_steps == 2 and not self._num_updates:  # a benchmark may have no optimizer
            self._may_update = any(issubclass(type(each), torch.optim.Optimizer) for each in self._find())

    def begin_backward(self) -> None:
        """Run before a backward pass that reduces the gradient."""
        if self._num_updates == 1 and self._counterparts is None and not self._before_backward:
            self._before_backward = [slot.read() for slot in self._slots]
            self._is_in_backward = True

    def end_step(self, *, is_uneven: bool, has_reassigned: bool) -> None:
        """Run after that pass. Collective over the workers.

        Raises:
            DataError: a tensor that changed alike on all workers has drifted apart.
        """
        self._has_begun = False
        self._num_steps += 1
        if self._counterparts is None:
            self._drop_gradients()
            if self._gather([self._num_updates >= 2]).all():
                self._match()
            elif self._num_steps >= _MAX_SEARCH_STEPS:
                self._counterparts = {}
        elif self._due:
            self._compare()
        self._num_uneven += is_uneven and self._counterparts is not None
        self._due = []
        count = self._num_uneven
        if count and (count.bit_count() == 1 or not count % _CHECK_INTERVAL):
            is_due = {False: count <= _LAST_CHECK, True: has_reassigned and not self.drifted}
            self._due = [key for key in self._counterparts or () if is_due[key in self._idle]]

    def _is_updated(self, trained: Iterable[torch.Tensor]) -> bool:
        last = self._probe
        with untraced():
            probes = evenly_spaced([each for each in trained if is_readable(each)], _NUM_PROBES)
            self._probe = [fingerprint(each).values.tobytes() for each in probes]
        return bool(last) and last != self._probe

    def _drop_gradients(self) -> None:
        """What changes in a backward pass holds gradients, as the buffers of the reduction do."""
        if self._is_in_backward:
            self._is_in_backward = False
            found = ((slot, old, slot.read()) for slot, old in zip(self._slots, self._before_backward, strict=True))
            self._slots = [slot for slot, old, new in found if old and new and not _distance(old.values, new.values)]

    def _note_changes(self) -> None:
        """Leave out whole numbers: they are counts, such as that of the samples, or totals that are still 0."""
        kept = []
        for slot in self._slots:
            found = slot.read()
            if found is not None and not found.is_whole:
                slot.change = float(_distance(found.values, slot.last.values))
                slot.last = found
                kept.append(slot)
        self._slots = kept

    def _match(self) -> None:
        rows = [[slot.numel, bool(slot.change), *slot.last.values] for slot in self._slots]
        own = np.array(rows).reshape(-1, 2 + NUM_PROJECTIONS)
        # A change that is hardly above the rounding does not show whether the workers make it alike.
        limits = np.array([min(_rounding(slot.last), slot.change / 8 or math.inf) for slot in self._slots])
        first = self._of_first_worker(own)
        found = []
        for row in first:
            alike = np.flatnonzero((own[:, :2] == row[:2]).all(axis=1))
            found.append(alike[_distance(own[alike, 2:], row[2:]) <= limits[alike]].tolist())
        shared = np.flatnonzero(self._gather([bool(each) for each in found]).all(axis=0)).tolist()
        self._idle = {key for key in shared if not first[key, 1]}
        self._counterparts = {key: found[key] for key in shared}

    def _compare(self) -> None:
        assert self._counterparts is not None
        gone = [math.nan] * NUM_PROJECTIONS
        own = np.array([gone if (found := self._latest.get(key)) is None else found.values for key in self._due])
        names = {False: "", True: ""}
        for key, other in zip(self._due, self._of_first_worker(own), strict=True):
            if all(self._differs(each, other) for each in self._counterparts[key]):
                names[key in self._idle] = self._slots[self._counterparts[key][0]].name
        self._latest = {}
        updated_differs, idle_differs = self._gather([bool(names[False]), bool(names[True])]).T
        if updated_differs.any():
            raise DataError(
                f"cannot balance the batches: {self._name(names[False], updated_differs)} was equal on all workers, and"
                " drifts apart since faster workers get more work, so its update depends on the local batch size or on"
                " the number of micro-batches; update it once per optimizer step and from sums over all ranks, or pass"
                " --heterogeneous off"
            )
        if idle_differs.any():
            self.drifted = self._name(names[True], idle_differs)

    def _differs(self, index: int, other: Floats) -> bool:
        found = self._latest.get(index)
        if found is None:
            return False
        slot = self._slots[index]
        change = max(slot.change, float(_distance(found.values, slot.last.values)))
        limit = _rounding(found) * math.sqrt(self._num_steps) + _DRIFT_FRAC * change
        return bool(_distance(found.values, other) > limit)  # False if the other is gone

    def _name(self, own: str, flags: Floats) -> str:
        return self._worker.client.broadcast_bytes(own.encode(), source=int(flags.argmax())).decode()

    def _of_first_worker(self, table: Floats) -> Floats:
        with self._worker.metrics.waiting():  # the table may be empty, and a message may not
            data = self._worker.client.broadcast_bytes(table.astype(np.float64).tobytes() + bytes(8))
        return np.frombuffer(data)[:-1].reshape(-1, table.shape[1])

    def _gather(self, row: Sequence[bool]) -> Floats:
        with self._worker.metrics.waiting():
            return self._worker.client.gather([*row, True], "the other workers' state")[:, :-1]


def _distance(first: Floats, second: Floats) -> Floats:
    return np.asarray(np.sqrt(np.square(first - second).mean(axis=-1)))


def _rounding(found: Fingerprint) -> float:
    return 4 * found.eps * found.norm
