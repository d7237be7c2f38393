"""The backstop of balancing: state that is equal on all ranks under torchrun must stay equal.

It does not matter whether batches are cut or moved, nor what the analyses of the script have concluded. The state is
every tensor of the process that changes in an even step, outside its backward pass, and is the same on all workers
after it: parameters, buffers, optimizer state, averages and teachers. Workers find their counterparts by value.

    step 1   makes the optimizer's state
    step 2   shows which tensors change
    step 3   the workers agree on those that are equal
    later    they compare them after 1, 2, 4, ... 64 uneven steps
"""

from __future__ import annotations

import gc
import math
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.ddp.fingerprints import NUM_PROJECTIONS, Fingerprint, fingerprint, is_readable
from hpcps.ddp.weights import Floats
from hpcps.errors import DataError
from hpcps.torch.trace.op_trace import untraced
from hpcps.worker.context import WorkerContext

__all__ = ["SharedState", "process_objects"]

_Getter: TypeAlias = Callable[[], object]
_LAST_CHECK = 64
"""Uneven steps after which only `DriftGuard` goes on. A script may later make its ranks differ on purpose."""
_EQUAL_FRAC = 0.01
_DRIFT_FRAC = 0.05
"""Differences between workers, beyond rounding and as fractions of a tensor's own change, up to which it counts as
equal, and from which it has drifted. The gap keeps the noise of unequal kernels from ending a job."""
_KINDS = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer)


def process_objects() -> list[Any]:
    """Return the tensors, modules and optimizers of this process."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, _KINDS)}
    return [each for each in objects if type(each) in kinds]


@dataclass(slots=True)
class _Slot:
    """A place that holds a tensor. It keeps nothing alive."""

    name: str
    get: _Getter
    numel: int
    last: Fingerprint
    change: float = 0.0

    def read(self) -> Fingerprint | None:
        tensor = self.get()
        is_same_kind = isinstance(tensor, torch.Tensor) and is_readable(tensor) and tensor.numel() == self.numel
        return fingerprint(tensor) if is_same_kind and isinstance(tensor, torch.Tensor) else None


class SharedState:
    """One worker's part.

    Args:
        worker: this worker.
        find: returns the tensors, modules and optimizers to look at.
    """

    def __init__(self, worker: WorkerContext, find: Callable[[], Iterable[Any]]) -> None:
        self._worker = worker
        self._find = find
        self._slots: list[_Slot] = []
        self._counterparts: list[list[int]] = []
        """For each of the first worker's slots that is equal everywhere: this worker's slots with the same values."""
        self._before_backward: list[Fingerprint | None] = []
        self._latest: list[Fingerprint | None] = []
        self._num_steps = 0
        self._num_uneven = 0
        self._has_begun = False

    @property
    def has_baseline(self) -> bool:
        """Whether the even steps that it needs are over."""
        return self._num_steps >= 2

    def begin_forward(self) -> None:
        """Run before a training forward pass. Between two steps the script's state is at rest."""
        if self._has_begun:
            return
        self._has_begun = True
        with untraced():
            if self._num_steps == 1:
                self._slots = list(_slots_of(self._find()))
            elif self._num_steps == 2:
                self._keep_changed()
            elif self._is_due:
                self._latest = self._read()

    def begin_backward(self) -> None:
        """Run before a backward pass that reduces the gradient."""
        if self._num_steps == 1:
            self._before_backward = self._read()

    def end_step(self, *, is_uneven: bool) -> None:
        """Run after that pass. Collective over the workers.

        Raises:
            DataError: a tensor that was equal on all workers has drifted apart.
        """
        if self._num_steps == 1 and self._before_backward:  # what changes in backward holds gradients
            pairs = zip(self._slots, self._before_backward, self._read(), strict=True)
            self._slots = [slot for slot, old, new in pairs if old and new and not _distance(old.values, new.values)]
        elif self._num_steps == 2:
            self._match()
        elif self._is_due:
            self._compare()
        self._num_steps += 1
        self._num_uneven += is_uneven and self._num_steps > 2
        self._has_begun = False

    @property
    def _is_due(self) -> bool:
        return bool(self._counterparts) and self._num_uneven <= _LAST_CHECK and self._num_uneven.bit_count() == 1

    def _read(self) -> list[Fingerprint | None]:
        with untraced():
            return [slot.read() for slot in self._slots]

    def _keep_changed(self) -> None:
        """Whole numbers are counts, such as that of the samples, which uneven batches make differ rightly."""
        for slot, found in zip(self._slots, self._read(), strict=True):
            if found is not None and not found.is_whole:
                slot.change = float(_distance(found.values, slot.last.values))
                slot.last = found
        self._slots = [slot for slot in self._slots if slot.change]

    def _match(self) -> None:
        own = np.array([[slot.numel, *slot.last.values] for slot in self._slots]).reshape(-1, 1 + NUM_PROJECTIONS)
        changes = np.array([slot.change for slot in self._slots])
        rounding = np.array([_rounding(slot.last) for slot in self._slots])
        limits = np.minimum(rounding + _EQUAL_FRAC * changes, changes / 8)
        found = []
        for row in self._of_first_worker(own):
            alike = np.flatnonzero(own[:, 0] == row[0])
            found.append(alike[_distance(own[alike, 1:], row[1:]) <= limits[alike]].tolist())
        is_shared = self._gather([bool(each) for each in found]).all(axis=0)
        self._counterparts = [each if shared else [] for each, shared in zip(found, is_shared, strict=False)]
        if not any(self._counterparts):
            self._counterparts = []

    def _compare(self) -> None:
        latest = self._latest or [None] * len(self._slots)
        self._latest = []
        own = np.array([[math.nan] * NUM_PROJECTIONS if each is None else each.values for each in latest])
        drifted = ""
        for row, indices in zip(self._of_first_worker(own), self._counterparts, strict=True):
            if indices and all(self._differs(self._slots[each], latest[each], row) for each in indices):
                drifted = drifted or self._slots[indices[0]].name
        flags = self._gather([bool(drifted)])[:, 0]
        if flags.any():
            name = self._worker.client.broadcast_bytes(drifted.encode(), source=int(flags.argmax())).decode()
            raise DataError(
                f"cannot balance the batches: {name} was equal on all workers, and drifts apart since their work is"
                " uneven, so its update depends on the local batch size or on the number of micro-batches; update it"
                " once per optimizer step and from sums over all ranks, or pass --heterogeneous off"
            )

    def _differs(self, slot: _Slot, found: Fingerprint | None, other: Floats) -> bool:
        if found is None:
            return False
        change = max(slot.change, float(_distance(found.values, slot.last.values)))
        limit = _rounding(found) * math.sqrt(self._num_steps) + _DRIFT_FRAC * change
        return bool(_distance(found.values, other) > limit)  # False if the other is gone

    def _of_first_worker(self, table: Floats) -> Floats:
        with self._worker.metrics.waiting():
            data = self._worker.client.broadcast_bytes(table.astype(np.float64).tobytes() + bytes(8))
        return np.frombuffer(data)[:-1].reshape(-1, table.shape[1])

    def _gather(self, row: list[bool]) -> Floats:
        with self._worker.metrics.waiting():
            return self._worker.client.gather([*row, True], "the other workers' state")[:, :-1]


def _distance(first: Floats, second: Floats) -> Floats:
    return np.asarray(np.sqrt(np.square(first - second).mean(axis=-1)))


def _rounding(found: Fingerprint) -> float:
    return 4 * found.eps * found.norm


def _slots_of(objects: Iterable[Any]) -> Iterator[_Slot]:
    """Modules and optimizers may rebind their tensors, so theirs are found by name, and all others by identity."""
    objects = list(objects)
    tensors = [each for each in objects if issubclass(type(each), torch.Tensor) and is_readable(each)]
    gradients = (each.grad for each in tensors if each.is_leaf and each.grad is not None)
    excluded = {each.untyped_storage()._cdata for each in gradients if is_readable(each)}
    seen: set[int] = set()
    # A loose single value is often a loss that the script reduces only when it logs it.
    loose = ((f"a tensor of shape {list(each.shape)}", weakref.ref(each)) for each in tensors if each.numel() > 1)
    for name, get in (*_named_places(objects), *loose):
        tensor = get()
        if not isinstance(tensor, torch.Tensor) or id(tensor) in seen or not is_readable(tensor):
            continue
        seen.add(id(tensor))
        if tensor.is_floating_point() and tensor.is_leaf and tensor.untyped_storage()._cdata not in excluded:
            yield _Slot(name, get, tensor.numel(), fingerprint(tensor))


def _named_places(objects: Iterable[Any]) -> Iterator[tuple[str, _Getter]]:
    for owner in objects:
        kind = type(owner)
        if issubclass(kind, torch.nn.Module):
            for table in ("_parameters", "_buffers"):
                found = vars(owner).get(table)
                for key in found if isinstance(found, dict) else ():
                    yield f"{kind.__name__}.{key}", partial(_of_module, weakref.ref(owner), table, key)
        elif issubclass(kind, torch.optim.Optimizer):
            for param, state in vars(owner).get("state", {}).items():
                for key in state if isinstance(param, torch.Tensor) and isinstance(state, dict) else ():
                    get = partial(_of_optimizer, weakref.ref(owner), weakref.ref(param), key)
                    yield f"the state {key} of {kind.__name__}", get


def _of_module(module: _Getter, table: str, key: str) -> object:
    owner = module()
    return None if owner is None else vars(owner)[table].get(key)


def _of_optimizer(optimizer: _Getter, param: _Getter, key: str) -> object:
    owner = optimizer()
    return None if owner is None else vars(owner)["state"].get(param(), {}).get(key)
