"""Watches how a DDP script updates its model: by which optimizers, and whether the ranks divide one update among them.

ZeRO and the distributed Muon do. With local steps, each parameter would then be trained on one group's samples only.
The sign is that the ranks exchange as much as a weight matrix, inside the optimizer's step or before the script writes
to its parameters in every step.
"""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from hpcps.core.patching import patch
from hpcps.engine.intercept.optimizer_hooks import AFTER_STEP, BEFORE_STEP
from hpcps.engine.intercept.sites import script_site
from hpcps.engine.intercept.wait_patches import num_collectives
from hpcps.engine.model.trained_model import restore_dtypes_
from hpcps.engine.model.write_watch import WriteWatch
from hpcps.engine.nested import tensors_in
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.worker.client import WorkerClient

__all__ = ["DividedUpdates", "ScriptOptimizers"]

_ROUTINE_STEPS = 3
"""Weights that arrive in fewer consecutive steps are an assignment, such as a rollback that one rank broadcasts."""
_scalers: weakref.WeakKeyDictionary[Optimizer, torch.amp.GradScaler] = weakref.WeakKeyDictionary()
"""The scaler that has stepped each optimizer. Nothing else points to it."""


class ScriptOptimizers:
    """The optimizers that this thread steps.

    Args:
        params: the model's.
        before_step: runs before each step of an optimizer that has some of them.
        after_step: runs after it.
    """

    def __init__(
        self, params: Sequence[torch.Tensor], *, before_step: Callable[[], None], after_step: Callable[[], None]
    ) -> None:
        self._param_ids = set(map(id, params))
        self._before_step = before_step
        self._after_step = after_step
        self._thread = threading.get_ident()
        self._is_own: weakref.WeakKeyDictionary[Optimizer, bool] = weakref.WeakKeyDictionary()
        self._scalers: list[torch.amp.GradScaler] = []
        BEFORE_STEP.add(self._on_begin)
        AFTER_STEP.add(self._on_step)
        patch(torch.amp.GradScaler, "step", _noting_scaler)

    def own(self) -> list[Optimizer]:
        """Return those that have stepped some of the parameters."""
        return [optimizer for optimizer, is_own in self._is_own.items() if is_own]

    @property
    def objection(self) -> str:
        """Why groups cannot step these optimizers by themselves, or ""."""
        if self._is_own and not any(self._is_own.values()):
            return "the script's optimizer steps copies of the parameters, which would undo every merge"
        return ""

    def share_state(self, client: WorkerClient) -> None:
        """Give all members of a new group the first one's states and loss scales. Collective over the group."""
        optimizers = self.own()
        is_first = client.rank == client.group.workers[0]
        own = [each.state_dict()["state"] for each in optimizers], [each.state_dict() for each in self._scalers]
        packed = client.broadcast_bytes(pack_tree(own if is_first else ()), source=0, everyone=False)
        if is_first:
            return
        states, scales = unpack_tree(packed)
        for optimizer, state in zip(optimizers, states, strict=False):
            optimizer.load_state_dict({**optimizer.state_dict(), "state": state})
            restore_dtypes_(optimizer, state)
        for scaler, scale in zip(self._scalers, scales, strict=False):
            scaler.load_state_dict(scale)

    def close(self) -> None:
        """Stop watching."""
        BEFORE_STEP.remove(self._on_begin)
        AFTER_STEP.remove(self._on_step)

    def _on_begin(self, optimizer: Optimizer) -> None:
        if self._is_watched(optimizer):
            self._before_step()

    def _on_step(self, optimizer: Optimizer) -> None:
        if self._is_watched(optimizer):
            self._after_step()

    def _is_watched(self, optimizer: Optimizer) -> bool:
        if threading.get_ident() != self._thread:
            return False
        if optimizer not in self._is_own:  # its first step has run the first forward pass, in a closure
            params = [param for group in optimizer.param_groups for param in group["params"]]
            self._is_own[optimizer] = any(id(param) in self._param_ids for param in params)
            scaler = _scalers.get(optimizer)
            if self._is_own[optimizer] and scaler is not None and scaler not in self._scalers:
                self._scalers.append(scaler)
        return self._is_own[optimizer]


def _noting_scaler(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def step(scaler: torch.amp.GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        _scalers[optimizer] = scaler
        return original(scaler, optimizer, *args, **kwargs)

    return step


class DividedUpdates:
    """Watches one rank from each reduction to the next forward pass, given the model's parameters and process group.

    Attributes:
        site: where the ranks exchange the parts of their update; None if they do not.
    """

    def __init__(self, params: Sequence[torch.Tensor], group: Any) -> None:
        self.site: str | None = None
        self._params = params
        self._group = group
        sizes = [param.numel() for param in params if param.dim() > 1] or [max(param.numel() for param in params)]
        self._least_elems = max(2, min(sizes))
        self._num_elems = 0
        self._num_expected = 0
        self._depth = 0
        self._watch: tuple[WriteWatch, str] | None = None
        self._received_at: str | None = None
        self._num_received = 0
        self._num_updates = 0
        self._has_stepped = False

    def after_reduction(self) -> None:
        """Run when a gradient has been reduced, which may be inside a step with a closure."""
        self._num_elems = 0
        self._num_expected = num_collectives(self._group)

    def on_collective(self, arguments: object) -> None:
        """Run before a collective between two steps."""
        self._num_expected = 0
        sizes = (each.numel() for each in tensors_in(arguments) if each.is_floating_point() or self._depth)
        self._num_elems += sum(size for size in sizes if size > 1)
        if self._num_elems >= self._least_elems:
            if self._depth:
                self.site = script_site()
            elif self._watch is None:
                self._watch = WriteWatch(self._params), script_site()

    def before_step(self) -> None:
        """Run before the step of an optimizer."""
        if not self._depth:
            self.settle()
            self.after_reduction()
        self._depth += 1

    def after_step(self) -> None:
        """Run after it."""
        self._depth = max(0, self._depth - 1)
        self._has_stepped = True
        if 0 < self._num_expected < num_collectives(self._group):  # from C++, so their size is unknown
            self.site = script_site()

    def settle(self) -> None:
        """Run before an optimizer or a merge writes to the parameters."""
        if self._watch is not None and self._watch[0].changed():
            self._received_at = self._watch[1]
        self._watch = None

    def begin_forward(self) -> None:
        """Run before the first forward pass after a reduction."""
        self.settle()
        if self._received_at is not None or self._has_stepped:
            self._num_updates += 1
            self._num_received = self._num_received + 1 if self._received_at is not None else 0
            if self._num_received >= min(_ROUTINE_STEPS, self._num_updates):
                self.site = self._received_at
        self._received_at = None
        self._has_stepped = False
