"""Runs the checks of a script's state at the events of its `Session`: replicas, gradients and random numbers.

Until the reduction, a worker's gradient is that of its own samples. A script that changes it between two backward
passes, as by clipping, would get another result with another split.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.balancing.balancer import Balancer
from hpcps.ddp.balancing.reasons import Obstacle
from hpcps.ddp.balancing.switch import BalancingSwitch
from hpcps.ddp.checks.fingerprints import Fingerprint, fingerprint, is_readable
from hpcps.ddp.checks.guards import DriftGuard
from hpcps.ddp.checks.shared_state import SharedState
from hpcps.ddp.checks.tensor_slots import Census
from hpcps.ddp.checks.update_guard import UpdateGuard
from hpcps.ddp.data.loaders import Match
from hpcps.ddp.gradients.models import Model, ModelState
from hpcps.ddp.loss.inspection import random_digest, size_dependent_layers
from hpcps.ddp.notices import Notices
from hpcps.torch.sharded.model import ShardedModel
from hpcps.torch.step.first_gradient import FirstGradient
from hpcps.torch.trace.op_trace import untraced
from hpcps.worker.context import WorkerContext

__all__ = ["PartialGradients", "StateChecks"]

_NUM_PASSES = 8
"""Backward passes without a reduction that are checked by value, which waits for the device."""
_NUM_EDGE = 2
"""Gradients that are checked at either end of a model."""
_NUM_ELEMS = 4096


class _Seen(NamedTuple):
    param: weakref.ref[torch.Tensor]
    version: int
    """It shows a clipping that has not changed a value yet. A write through ``.data`` shows only in the values."""
    values: Fingerprint | None
    elements: torch.Tensor | None
    """They stay on the device."""


class PartialGradients:
    """One worker's observation.

    Args:
        is_lasting: all later passes are checked too, by the versions of the gradients, and by some of their
            elements while the work is uneven.

    Attributes:
        is_changed: the script has changed such a gradient, other than by discarding it.
    """

    def __init__(self, *, is_lasting: bool) -> None:
        self.is_changed = False
        self._is_lasting = is_lasting
        self._num_passes = 0
        self._seen: list[_Seen] = []
        self._differs: dict[torch.device, torch.Tensor] = {}

    def end_backward(self, params: Iterable[torch.Tensor], *, by_value: bool, is_uneven: bool) -> None:
        """Run at the end of a backward pass that has not reduced the gradients of these parameters."""
        self._num_passes += by_value
        by_value = by_value and self._num_passes <= _NUM_PASSES
        if not (by_value or self._is_lasting):
            return
        pairs = [(each, each.grad) for each in params if each.grad is not None]
        with untraced():
            self._seen = [
                _Seen(
                    weakref.ref(param),
                    grad._version,
                    fingerprint(grad) if by_value else None,
                    _elements(grad) if is_uneven and not by_value else None,
                )
                for ordered in (pairs, reversed(pairs))
                for param, grad in itertools.islice((pair for pair in ordered if is_readable(pair[1])), _NUM_EDGE)
            ]

    def begin_backward(self) -> None:
        """Run before any backward pass."""
        while self._seen:
            seen = self._seen.pop()
            gradient = getattr(seen.param(), "grad", None)
            if gradient is None or not is_readable(gradient):
                continue
            is_same = gradient._version == seen.version
            if seen.values is not None or not is_same:
                with untraced():
                    found = fingerprint(gradient)
                is_same &= seen.values is not None and np.array_equal(found.values, seen.values.values)
                self.is_changed |= bool(found.norm) and not is_same
            elif seen.elements is not None:
                self._compare(seen.elements, gradient)

    def end_step(self) -> bool:
        """Return whether only the elements have shown a change. Run it when the device has finished the step."""
        if not self._differs:
            return False
        with untraced():
            is_new = not self.is_changed and any(self._differs.values())
        self._differs.clear()
        self.is_changed |= is_new
        return is_new

    def _compare(self, before: torch.Tensor, gradient: torch.Tensor) -> None:
        with untraced():
            now = _elements(gradient)
            if (now.shape, now.device) == (before.shape, before.device):
                self._differs[now.device] = ((now != before).any() & now.any()) | self._differs.get(now.device, False)


def _elements(gradient: torch.Tensor) -> torch.Tensor:
    """Return a copy of some. A scaled gradient may hold NaN, which is unequal to itself."""
    return gradient.detach().reshape(-1)[:: gradient.numel() // _NUM_ELEMS | 1].nan_to_num()


class StateChecks:
    """One worker's checks.

    Attributes:
        census: the script's long-lived objects; None if they cannot be watched.
        partial_gradients: notices a change of the gradient before its reduction.
    """

    def __init__(self, worker: WorkerContext, notices: Notices, *, balancer: Balancer, switch: BalancingSwitch) -> None:
        self._compares = worker.config.capacity.purpose.records_gradients
        # A merge of groups, and hpcps compare, write the script's tensors themselves.
        is_untouched = worker.config.sync_mode == "sync" and not self._compares
        self.census = Census() if is_untouched else None
        self.partial_gradients = PartialGradients(is_lasting=is_untouched)
        self._worker = worker
        self._notices = notices
        self._balancer = balancer
        self._switch = switch
        self._shared_state: SharedState | None = None
        self._first_gradient: FirstGradient | None = None
        self._update_guard: UpdateGuard | None = None
        self._random_before: int | None = None
        """The generators' digest, during a model's first forward pass."""

    @property
    def shared_state(self) -> SharedState | None:
        """Compares the script's state between the workers, if `compare_state` has asked for that."""
        return self._shared_state if self._switch.is_on else None

    def compare_state(self, find: Callable[[], Iterable[Any]]) -> None:
        """Check that the tensors among some objects stay equal on all workers, if they are in the first steps."""
        if self._switch.is_on and self._worker.config.sync_mode == "sync":  # groups differ on purpose
            census = self.census or Census()
            census.find = find
            self._shared_state = SharedState(self._worker, census.search)

    def start_comparison(self, models: list[DistributedDataParallel], *, has_sharded: bool) -> None:
        """Run before the first batch, to record the gradients under ``hpcps compare``."""
        if self._compares and has_sharded:
            self._notices.warn("hpcps compare measures only the speed of a sharded model, and not its gradients")
        elif self._compares:
            self._first_gradient = FirstGradient(self._worker, models)
            self._first_gradient.before_fetch()
            self._balancer.fixed_partition = self._first_gradient.partition

    def start(self, model: Model, state: ModelState) -> None:
        """Run just before a model's first training forward pass."""
        if isinstance(model, ShardedModel):
            self._shared_state = None
            self._replace_guard(UpdateGuard(model))
        elif getattr(model, "_comm_hooks", None):  # with local SGD, replicas differ on purpose
            self._shared_state = None
        else:
            self._replace_guard(None)
            self._balancer.replicas.watch(list(state.params.values()))
        if self._switch.is_on:
            if layers := size_dependent_layers(model.module):
                self._notices.say_differs(layers)
            if "dropout" not in layers:
                self._random_before = random_digest()

    def begin_forward(self, state: ModelState) -> None:
        """Run before a training forward pass."""
        if self.shared_state is not None:
            self.shared_state.begin_forward(state.params.values())

    def end_forward(self) -> None:
        """Run after any forward pass."""
        if self._random_before is not None and self._random_before != random_digest():
            self._notices.say_differs("random draws in its forward pass")
        self._random_before = None

    def begin_backward(self, batch: Match, *, syncs: bool) -> None:
        """Run before a backward pass through a model, which reduces the gradient if it ``syncs``."""
        if self.shared_state is not None and syncs:
            self.shared_state.begin_backward()
        if self.partial_gradients.is_changed and batch.source is not None:
            batch.source.loader.obstacle = Obstacle.PARTIAL
        # hpcps compare undoes the updates that `may_split` waits for, and compares the replicas itself.
        self._balancer.may_activate = self._compares or self.shared_state is None or self.shared_state.may_split

    def end_step(self, batch: Match, *, is_uneven: bool, has_reassigned: bool) -> None:
        """Run when the gradient has been reduced. Collective over the workers."""
        if self.partial_gradients.end_step() and not has_reassigned:  # the script may end before the next agreement
            text = f"the latest gradient may differ from torchrun's: {Obstacle.PARTIAL.value}"
            self._notices.warn(text, is_local=True)
        if self.shared_state is not None:
            self.shared_state.end_step(is_uneven=is_uneven, has_reassigned=has_reassigned)
        if self._update_guard is not None:
            self._update_guard.note_gradients(batch)

    def save_gradient(self) -> None:
        """Run once the step has been counted, for ``hpcps compare``."""
        if self._first_gradient is not None:
            self._first_gradient.save()
            self._balancer.fixed_partition = self._first_gradient.partition

    def close(self) -> None:
        """Run when the script has ended."""
        self._replace_guard(None)

    def _replace_guard(self, guard: UpdateGuard | None) -> None:
        """Guard the updates of a sharded model from now on, or else compare replicas."""
        if self._update_guard is not None:
            self._update_guard.close()
        self._update_guard = guard
        self._balancer.replicas = guard or DriftGuard()
