"""Reports the model's inputs in the first steps of a script without a loader, so that equal batches are refused.

Inputs that stay the same from step to step are no batches, and are not compared.
"""

from __future__ import annotations

import hashlib
import threading

import torch
from torch.nn.modules.module import register_module_forward_pre_hook

from hpcps.engine.device.rng import WorkerRng
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.intercept.read_patches import allow_global_hooks
from hpcps.engine.model.model_copies import is_plain
from hpcps.engine.model.write_watch import signature
from hpcps.engine.nested import tensors_in
from hpcps.protocol.order_messages import SampleSketch
from hpcps.worker.context import WorkerContext

__all__ = ["OwnBatches"]

_MAX_STEPS = 32
"""The first steps may be a warm-up on one made-up input."""
_NUM_DIGESTS = 3
"""Fewer batches may be equal by chance."""


class OwnBatches(StepHooks):
    """Hashes the inputs of the modules that one of several workers calls, until it begins an epoch of a loader."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._thread = threading.get_ident()
        self._hash = hashlib.sha256()
        self._digests: list[bytes] = []
        allow_global_hooks()
        self._hook = register_module_forward_pre_hook(self._before_forward)
        self._is_open = True

    def begin_epoch(self, rng: WorkerRng | None) -> None:
        self.close()

    def end_step(self, fields: dict[str, float]) -> float:
        if self._is_open:
            self._digests.append(self._hash.digest())
            self._hash = hashlib.sha256()
            distinct = dict.fromkeys(self._digests)
            if len(distinct) == _NUM_DIGESTS:
                inputs = {"inputs": b"".join(distinct)}
                sketch = SampleSketch(rank=self._worker.rank, loader=0, fields=inputs, must_differ=True)
                self._worker.client.control.send_to_coordinator(sketch)
            if len(distinct) == _NUM_DIGESTS or len(self._digests) == _MAX_STEPS:
                self.close()
        return 0.0

    def close(self) -> None:
        self._hook.remove()
        self._is_open = False

    def _before_forward(self, _: torch.nn.Module, arguments: object) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled() and threading.get_ident() == self._thread:
            self._add(arguments)

    @uncompiled
    def _add(self, arguments: object) -> None:
        for tensor in tensors_in(arguments):
            if is_plain(tensor) and tensor.is_leaf and not isinstance(tensor, torch.nn.Parameter):
                self._hash.update(signature(tensor.detach().contiguous()).cpu().numpy().tobytes())
