"""Saves a sample of the first step's gradient for ``hpcps compare``.

Dropout and BatchNorm make a sample's output depend on how the batch is cut, so both are switched off for that step.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from hpcps.telemetry.config import FIRST_GRADIENT
from hpcps.torch.hooks import StepHooks
from hpcps.torch.sharded_gradient import ShardedGradient
from hpcps.worker.context import WorkerContext

__all__ = ["FirstGradient"]

_MAX_ELEMS = 4096
"""Evenly spaced elements that are saved per parameter."""


class FirstGradient(StepHooks):
    """The first gradient of some models. The first worker writes it to the log directory."""

    def __init__(self, worker: WorkerContext, models: Iterable[nn.Module]) -> None:
        self._path = Path(worker.config.log.dir, FIRST_GRADIENT) if worker.worker_index == 0 else None
        self._models = nn.ModuleList(models)
        self._rates: list[tuple[nn.Module, str, float]] = []
        self._norms: list[tuple[nn.Module, bool, RemovableHandle]] = []
        self._is_saved = False

    def before_fetch(self) -> None:
        """Switch dropout and BatchNorm off before the first training batch."""
        if self._is_saved or self._rates or self._norms:
            return
        layers = list(self._models.modules())
        self._rates = [(layer, name, getattr(layer, name)) for layer in layers if (name := _dropout(layer))]
        self._norms = [
            (layer, layer.training, layer.register_forward_pre_hook(_use_running_statistics))
            for layer in layers
            if isinstance(layer, nn.modules.batchnorm._BatchNorm)
        ]
        for layer, name, _ in self._rates:
            setattr(layer, name, 0.0)

    def check_step(self, optimizer_index: int) -> None:
        self.save()

    def close(self) -> None:
        self._restore()

    def save(self) -> None:
        """Save the gradient that the parameters hold, unless one has been saved."""
        if self._is_saved:
            return
        self._is_saved = True
        self._restore()
        known = [
            each
            for each in self._models.parameters()
            if each.grad is not None and not isinstance(each.grad, ShardedGradient)
        ]
        if self._path is not None and known:
            np.savez(self._path, values=_sample(known), gradient=_sample([each.grad for each in known]))

    def _restore(self) -> None:
        for layer, name, rate in self._rates:
            setattr(layer, name, rate)
        for layer, training, hook in self._norms:
            hook.remove()
            layer.training = training
        self._rates, self._norms = [], []


def _dropout(layer: nn.Module) -> str:
    """Return the name of a layer's dropout rate, or ""."""
    if isinstance(layer, nn.modules.dropout._DropoutNd):
        return "p"
    return "dropout" if isinstance(getattr(layer, "dropout", None), float) else ""


def _use_running_statistics(layer: nn.Module, _: object) -> None:
    layer.training = False


def _sample(tensors: Sequence[Any]) -> np.ndarray[Any, Any]:
    flats = [each.detach().to_dense().reshape(-1) for each in tensors]
    parts = [flat[:: max(1, len(flat) // _MAX_ELEMS)].cpu() for flat in flats]
    return torch.cat([(part.abs() if part.is_complex() else part).double() for part in parts]).numpy()
