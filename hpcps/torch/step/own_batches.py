"""Reports the model's inputs in a few steps of a script without a loader, so that equal batches are refused.

Inputs that stay the same from step to step are no batches, and are not compared.
"""

from __future__ import annotations

import hashlib
import threading

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from hpcps.protocol.order_messages import SampleSketch
from hpcps.torch.gradient.hooks import StepHooks
from hpcps.torch.intercept.autograd import uncompiled
from hpcps.torch.intercept.read_patches import allow_global_hooks
from hpcps.torch.model.model_copies import is_plain
from hpcps.torch.model.write_watch import signature
from hpcps.torch.nested import tensors_in
from hpcps.worker.context import WorkerContext

__all__ = ["OwnBatches"]

_FIRST_STEP = 16
"""Earlier steps may be a warm-up on made-up inputs, or be compiled or captured."""
_NUM_STEPS = 3


class OwnBatches(StepHooks):
    """Hashes the inputs of the modules that one of several workers calls, until it gets a batch from a loader."""

    def __init__(self, worker: WorkerContext) -> None:
        self._worker = worker
        self._thread = threading.get_ident()
        self._num_steps = 0
        self._hash = hashlib.sha256()
        self._digests: list[bytes] = []
        self._hook: RemovableHandle | None = None

    def end_step(self, fields: dict[str, float]) -> float:
        self._num_steps += 1
        worker = self._worker
        if self._num_steps == _FIRST_STEP and not worker.metrics.num_samples and worker.batch.assignment is None:
            allow_global_hooks()
            self._hook = register_module_forward_pre_hook(self._before_forward)
        elif self._hook is not None:
            self._digests.append(self._hash.digest())
            self._hash = hashlib.sha256()
            if len(set(self._digests)) == _NUM_STEPS:
                inputs = {"inputs": b"".join(dict.fromkeys(self._digests))}
                sketch = SampleSketch(rank=worker.rank, loader=0, fields=inputs, must_differ=True)
                worker.client.control.send_to_coordinator(sketch)
            if len(set(self._digests)) == _NUM_STEPS or len(self._digests) == _FIRST_STEP:
                self.close()
        return 0.0

    def close(self) -> None:
        if self._hook is not None:
            self._hook.remove()
        self._hook = None

    def _before_forward(self, _: torch.nn.Module, arguments: object) -> None:
        if not torch.compiler.is_compiling() and torch.is_grad_enabled() and threading.get_ident() == self._thread:
            self._add(arguments)

    @uncompiled
    def _add(self, arguments: object) -> None:
        for tensor in tensors_in(arguments):
            if is_plain(tensor) and tensor.is_leaf and not isinstance(tensor, torch.nn.Parameter):
                self._hash.update(signature(tensor.detach().contiguous()).cpu().numpy().tobytes())
