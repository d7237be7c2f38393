"""Records samples of the first gradients and of the parameters for ``hpcps compare``.

Dropout and BatchNorm make a sample's output depend on how the batch is split, so both are off in the recorded steps.
A DDP script also begins each of them from its initial parameters. Rounding then cannot grow from step to step, and a
model cannot diverge for lack of its BatchNorm.
"""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from hpcps.core.config import GRADIENT_SAMPLES, NUM_COMPARED_STEPS
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.gradient.sharded import ShardedGradient
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.worker.context import WorkerContext

__all__ = ["FirstGradient"]

_MAX_ELEMS = 1024
"""Evenly spaced elements that are saved per parameter."""
_UNEVEN = 50, 30
"""Proportions of the workers' batches, in turn."""
_UNEVEN_SMALL = 3, 1
_MIN_LARGE_SIZE = 8
"""Smaller batches need those proportions, because rows of another shape move at least two at a time."""

_Array = np.ndarray[Any, Any]


class _Hook:
    """A module hook that does nothing in a copy or a pickle of the model, which cannot include the recorder."""

    def __init__(self, function: Callable[..., None] | None = None) -> None:
        self._function = function

    def __call__(self, *arguments: object) -> None:
        if self._function is not None:
            self._function(*arguments)

    def __reduce__(self) -> tuple[type[_Hook], tuple[()]]:
        return _Hook, ()


class FirstGradient(StepHooks):
    """The first gradients of some models. Each worker writes a ``gradient_check.Recording`` to the log directory."""

    def __init__(self, worker: WorkerContext, models: Iterable[nn.Module]) -> None:
        self._worker = worker
        self._models = nn.ModuleList(models)
        self._params = [param for model in self._models for param in _replicated(model)]
        self._rates: list[tuple[nn.Module, str, float]] = []
        self._norms: list[tuple[nn.Module, bool]] = []
        self._hooks: list[RemovableHandle] = []
        self._initial: list[tuple[nn.Parameter, torch.Tensor]] = []
        self._sizes: list[int] = []
        self._values: list[_Array] = []
        self._gradients: list[_Array] = []
        self._replicas: list[_Array] = []
        self._optimizer_index: int | None = None
        self._num_uneven = 0
        self._proportions = _UNEVEN
        self._is_low_precision = False
        self._is_started = False
        self._is_finished = False

    @property
    def partition(self) -> tuple[int, ...]:
        """The proportions in which the workers of a DDP script compute rows; empty once the coordinator chooses."""
        if self._is_finished or not self._worker.config.heterogeneous:
            return ()
        return tuple(self._proportions[index % 2] for index in range(self._worker.num_workers))

    def before_fetch(self) -> None:
        """Begin to record, before the first training batch."""
        if self._is_started:
            return
        self._is_started = True
        for layer in self._models.modules():
            if name := _dropout(layer):
                self._rates.append((layer, name, getattr(layer, name)))
                setattr(layer, name, 0.0)
            if isinstance(layer, nn.modules.batchnorm._BatchNorm):
                self._norms.append((layer, layer.training))
                self._hooks.append(layer.register_forward_pre_hook(_use_running_statistics))
            elif next(layer.parameters(recurse=False), None) is not None:
                self._is_low_precision |= _uses_tf32(layer)
                if not isinstance(layer, torch.jit.ScriptModule):  # which takes no hooks
                    self._hooks.append(layer.register_forward_hook(_Hook(self._note_precision)))
        if self._worker.config.ddp:
            self._initial = [
                (each, each.detach().to("cpu", copy=True)) for each in self._models.parameters() if each.requires_grad
            ]
            self._hooks += [model.register_forward_pre_hook(_Hook(self._before_forward)) for model in self._models]
            atexit.register(self.close)  # no hpcps optimizer calls the hooks of a DDP script

    def check_step(self, optimizer_index: int) -> None:
        if self._optimizer_index in (None, optimizer_index):
            self._optimizer_index = optimizer_index
            self.save()

    def save(self) -> None:
        """Record the reduced gradient that the parameters hold. Collective over the workers of a DDP script."""
        if self._is_finished or not self._params:
            return
        assignment = self._worker.batch.assignment
        self._sizes.append(0 if assignment is None else assignment.count)
        if self._worker.worker_index == 0:
            self._values.append(_sample(self._params))
            if not any(isinstance(each.grad, ShardedGradient) for each in self._params):
                self._gradients.append(
                    _sample(torch.zeros_like(each) if each.grad is None else each.grad for each in self._params)
                )
        if self._has_enough(num_batches=0 if assignment is None else assignment.index):
            self._finish()

    def close(self) -> None:
        """Write the recording, with the parameters at the end of the run."""
        self._finish()
        config = self._worker.config
        if not self._sizes:
            return
        if config.sync_mode == "sync" and not config.overlap:
            self._replicas.append(_sample(self._params))
        np.savez(
            Path(config.log.dir, GRADIENT_SAMPLES.format(self._worker.worker_index)),
            sizes=self._sizes,
            values=self._values,
            gradients=self._gradients,
            replicas=self._replicas,
            is_low_precision=self._is_low_precision,
        )

    def _has_enough(self, *, num_batches: int) -> bool:
        worker = self._worker
        if not worker.config.ddp:  # its warm-up is uneven from the first step, and its updates cannot be undone
            return bool(self._norms) or len(self._sizes) >= NUM_COMPARED_STEPS
        with worker.metrics.waiting():
            every = worker.client.gather_named("the other workers' batch sizes", size=self._sizes[-1], done=num_batches)
        self._num_uneven += bool(np.ptp(every["size"]))
        self._proportions = _UNEVEN if every["size"].mean() >= _MIN_LARGE_SIZE else _UNEVEN_SMALL
        # At most half of the run, because its last third is timed.
        is_half_done = 2 * every["done"].max() >= worker.config.capacity.purpose.num_batches
        return self._num_uneven >= NUM_COMPARED_STEPS or bool(is_half_done)

    @uncompiled
    def _before_forward(self, *_: object) -> None:
        """Undo the update. BatchNorm is switched here, because a module that changes during its call is refused."""
        for layer, _training in self._norms:
            layer.training = False
        if len(self._replicas) < len(self._sizes):
            self._replicas.append(_sample(self._params))
            for param, initial in self._initial:
                param.data.copy_(initial)  # through .data, because the graph of another model may still be in use

    def _note_precision(self, _layer: nn.Module, _inputs: object, output: object) -> None:
        if isinstance(output, torch.Tensor) and output.dtype in (torch.float16, torch.bfloat16):
            self._is_low_precision = True

    def _finish(self) -> None:
        if self._is_finished:
            return
        self._is_finished = True
        self._initial = []
        for hook in self._hooks:
            hook.remove()
        for layer, name, rate in self._rates:
            setattr(layer, name, rate)
        for layer, training in self._norms:
            layer.training = training


def _replicated(model: nn.Module) -> list[nn.Parameter]:
    """Return the trained parameters of which every worker has a copy."""
    ignored = {f"module.{name}" for name in getattr(model, "parameters_to_ignore", ())}
    return [
        param
        for name, param in model.named_parameters()
        if param.requires_grad and name not in ignored and type(param) is nn.Parameter
    ]


def _uses_tf32(layer: nn.Module) -> bool:
    """Whether a layer may compute with TF32, as cuDNN does by default."""
    if not next(layer.parameters()).is_cuda:
        return False
    is_cudnn = isinstance(layer, nn.modules.conv._ConvNd | nn.RNNBase)
    try:
        return bool((torch.backends.cudnn if is_cudnn else torch.backends.cuda.matmul).allow_tf32)
    except RuntimeError:  # the script has chosen a precision through fp32_precision
        return True


def _dropout(layer: nn.Module) -> str:
    """Return the name of a layer's dropout rate, or ""."""
    if isinstance(layer, nn.modules.dropout._DropoutNd):
        return "p"
    return "dropout" if isinstance(getattr(layer, "dropout", None), float) else ""


def _use_running_statistics(layer: nn.Module, _: object) -> None:
    layer.training = False


def _sample(tensors: Iterable[torch.Tensor]) -> _Array:
    flats = (each.detach().to_dense().reshape(-1) for each in tensors)
    parts = [flat[:: len(flat) // _MAX_ELEMS | 1].cpu() for flat in flats]  # an odd stride visits more columns
    return torch.cat([(part.abs() if part.is_complex() else part).float() for part in parts]).numpy()
