"""Reports the passes and the waits of a DeepSpeed engine. It changes no argument and no result."""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch

from hpcps.core.patching import patch
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.imports import when_imported
from hpcps.engine.sharded.model import ShardedModel, ShardedWatcher, hide_methods

__all__ = ["watch_deepspeed"]

_STAGES = (1, 2)
"""The ZeRO stages in which every worker holds all parameters."""


class _Engine(ShardedModel):
    def __init__(self, engine: Any) -> None:
        super().__init__(engine.module, torch.device(engine.device))
        self._engine = engine

    @property
    def syncs(self) -> bool:
        is_managed = getattr(self._engine, "managed_gradient_accumulation", lambda: True)()
        return not is_managed or self._engine.is_gradient_accumulation_boundary()

    def objection(self, num_workers: int) -> str:
        engine = self._engine
        if engine.dp_world_size != num_workers:
            return (
                f"DeepSpeed's data-parallel group has {engine.dp_world_size} of the {num_workers} workers, as with"
                " tensor or sequence parallelism"
            )
        if engine.has_moe_layers:
            return "DeepSpeed's experts exchange tokens between the workers"
        if (stage := int(engine.zero_optimization_stage())) not in _STAGES and self.is_trained:
            return f"DeepSpeed uses ZeRO stage {stage}, and only stages 1 and 2 are supported"
        return ""

    @property
    def is_trained(self) -> bool:
        return self._engine.basic_optimizer is not None


def watch_deepspeed(watcher: ShardedWatcher) -> None:
    """Report the engines that are made from now on. Call it once."""
    when_imported("deepspeed.runtime.engine", functools.partial(_patch, watcher))


def _patch(watcher: ShardedWatcher, module: Any) -> None:
    owner = module.DeepSpeedEngine
    # With overlap_comm, these wait for the stream of the reduction.
    for each, name in ((owner, "allreduce_gradients"), (module.DeepSpeedZeroOptimizer, "average_tensor")):
        hide_methods(each, [name], as_waits=True)
    original = owner.forward

    @uncompiled
    def on_gradient(model: weakref.ref[_Engine], _: torch.Tensor) -> None:
        if (alive := model()) is not None:
            watcher.on_backward(alive)

    @uncompiled
    def begin(engine: Any, inputs: object) -> None:
        if "hpcps_model" not in vars(engine):
            engine.hpcps_model = _Engine(engine)
            hook = functools.partial(on_gradient, weakref.ref(engine.hpcps_model))
            for param in engine.module.parameters():
                if param.requires_grad and engine.zero_optimization_stage() in _STAGES:
                    param.register_post_accumulate_grad_hook(hook)
        watcher.begin_forward(engine.hpcps_model, inputs)

    @uncompiled
    def end(engine: Any, outputs: object) -> None:
        watcher.end_forward(engine.hpcps_model, outputs)

    @functools.wraps(original)
    def forward(engine: Any, *args: Any, **kwargs: Any) -> Any:
        begin(engine, (args, kwargs))
        outputs = None
        try:
            outputs = original(engine, *args, **kwargs)
        finally:
            end(engine, outputs)
        return outputs

    patch(owner, "forward", lambda _: forward)
