"""Finds the optimizers of a DDP script's model as they step, for local steps."""

from __future__ import annotations

import functools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from hpcps.core.patching import patch
from hpcps.torch.intercept.optimizer_hooks import AFTER_STEP, BEFORE_STEP
from hpcps.torch.model.trained_model import restore_dtypes_
from hpcps.torch.state.serialization import pack_tree, unpack_tree
from hpcps.worker.client import WorkerClient

__all__ = ["ScriptOptimizers"]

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
