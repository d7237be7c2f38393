"""Synchronizes the untrained tensors of a model: buffers (such as BatchNorm statistics) and frozen parameters.

They are broadcast from the first worker at the start and stay local during training. At the end ``data.buffers`` merges
them: ``mean`` averages floats, weighted by each worker's sample count, and takes the maximum of integer counters;
``first`` takes the first worker's; ``none`` leaves them different.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from hpcps.worker.context import WorkerContext

__all__ = ["BufferSync"]


class BufferSync:
    """The buffers and frozen parameters of a model, that is, everything outside ``trained``."""

    def __init__(self, model: torch.nn.Module, trained: Sequence[torch.nn.Parameter], worker: WorkerContext) -> None:
        skip = {id(param) for param in trained}
        self._worker = worker
        self._model = model
        self._frozen = [param for param in model.parameters() if id(param) not in skip]

    def broadcast(self) -> None:
        """Broadcast the first worker's tensors. Collective over the workers."""
        for tensor in self.tensors:
            self._broadcast_one(tensor.data)

    @property
    def tensors(self) -> list[torch.Tensor]:
        """The current buffers and frozen parameters. Not cached, because a model may replace its buffers."""
        return [*self._model.buffers(), *self._frozen]

    @torch.no_grad()
    def finish(self) -> None:
        """Merge the buffers according to ``data.buffers``. Collective over the workers."""
        policy = self._worker.config.data.buffers
        if policy == "none" or self._worker.num_workers == 1:
            return
        for buffer in self._model.buffers():
            if policy == "mean" and buffer.is_floating_point():
                self._mean(buffer)
            elif policy == "mean" and not buffer.is_complex() and buffer.dtype != torch.bool:
                self._largest(buffer)
            else:
                self._broadcast_one(buffer)

    def _broadcast_one(self, tensor: torch.Tensor) -> None:
        if tensor.numel():
            host = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().copy()
            self._worker.client.broadcast(host)
            tensor.copy_(torch.from_numpy(host).view(tensor.dtype).view(tensor.shape))

    def _mean(self, buffer: torch.Tensor) -> None:
        """Average over the workers in float64, weighted by sample count."""
        weight = float(self._worker.metrics.num_samples)
        total = np.append(buffer.detach().double().cpu().reshape(-1).numpy() * weight, weight)
        self._sum(total)
        if total[-1] > 0:
            buffer.copy_(torch.from_numpy(total[:-1] / total[-1]).view(buffer.shape))

    def _largest(self, buffer: torch.Tensor) -> None:
        """Take the maximum over the workers, each of which fills one row of a sum; exact up to 2**53."""
        rows = np.zeros((self._worker.num_workers, buffer.numel()))
        rows[self._worker.worker_index] = buffer.detach().cpu().reshape(-1).numpy()
        self._sum(rows.reshape(-1))
        buffer.copy_(torch.from_numpy(rows.max(axis=0)).view(buffer.shape))

    def _sum(self, values: np.ndarray[tuple[int], np.dtype[np.float64]]) -> None:
        handle = self._worker.client.allreduce(values, everyone=True)
        self._worker.client.control.wait("the buffers of the other workers", handles=(handle,))
