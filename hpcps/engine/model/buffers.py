"""Synchronizes the untrained tensors of a model: buffers (such as BatchNorm statistics) and frozen parameters.

They are broadcast from the first worker at the start and stay local during training. At the end ``data.buffers`` merges
the persistent ones: ``mean`` averages floats, weighted by each worker's sample count, and takes the maximum of integer
counters; ``first`` takes the first worker's; ``none`` leaves them different. A buffer whose shape differs between
workers, such as a cache that grows, is left alone.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence

import numpy as np
import torch

from hpcps.core.names import plain_name
from hpcps.engine.model.broadcast import broadcast_tensors
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.engine.state.undo import assign_
from hpcps.worker.context import WorkerContext

__all__ = ["BufferSync"]


_WHAT = "the buffers of the other workers"


class BufferSync:
    """The buffers and frozen parameters of a model, that is, everything outside ``trained``."""

    def __init__(self, model: torch.nn.Module, trained: Sequence[torch.nn.Parameter], worker: WorkerContext) -> None:
        skip = {id(param) for param in trained}
        self._worker = worker
        self._model = model
        self._frozen = {plain_name(name): param for name, param in model.named_parameters() if id(param) not in skip}

    @property
    def tensors(self) -> dict[str, torch.Tensor]:
        """The current buffers and frozen parameters by name. Not cached, because a model may replace its buffers."""
        return {plain_name(name): buffer for name, buffer in self._model.named_buffers()} | self._frozen

    @property
    def persistent(self) -> dict[str, torch.Tensor]:
        """The entries of `tensors` that belong in a ``state_dict``."""
        own = {
            id(buffer)
            for module in self._model.modules()
            for name, buffer in module._buffers.items()
            if name not in module._non_persistent_buffers_set
        }
        return {name: each for name, each in self.tensors.items() if id(each) in own or name in self._frozen}

    def load(self, saved: Mapping[str, torch.Tensor]) -> None:
        """Set tensors by name. Training may have resized or created a buffer."""
        tensors = self.tensors
        modules = {plain_name(name): each for name, each in self._model.named_modules()}
        for name, values in saved.items():
            owner, _, attribute = name.rpartition(".")
            if name in tensors:
                assign_(tensors[name], values)
            elif owner in modules:
                device = next((param.device for param in self._model.parameters()), values.device)
                modules[owner].register_buffer(attribute, values.to(device))

    def broadcast(self) -> None:
        """Broadcast the first worker's tensors. Collective over the workers."""
        broadcast_tensors(self._worker.client, list(self._alike(self.tensors).values()))

    @torch.no_grad()
    def finish(self) -> None:
        """Merge the persistent buffers according to ``data.buffers``. Collective over the workers."""
        policy = self._worker.config.data.buffers
        if policy == "none" or self._worker.num_workers == 1:
            return
        buffers = {name: each for name, each in self.persistent.items() if name not in self._frozen}
        alike = self._alike(buffers)
        if len(alike) < len(buffers):
            names = ", ".join(name.partition(".")[2] for name in buffers if name not in alike)
            self._worker.notices.warn(
                f"each worker keeps its own buffer {names}, because its shape differs between workers"
            )
        for buffer in alike.values():
            if policy == "mean" and buffer.is_floating_point():
                self._mean(buffer)
            elif policy == "mean" and not buffer.is_complex() and buffer.dtype != torch.bool:
                self._largest(buffer)
            else:
                broadcast_tensors(self._worker.client, [buffer])

    def _alike(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Select the tensors that all workers have with the same shape and dtype. Collective over the workers."""
        if self._worker.num_workers == 1:
            return tensors
        client = self._worker.client
        own = {name: f"{tuple(tensor.data.shape)} {tensor.dtype}" for name, tensor in tensors.items()}
        if not np.ptp(client.gather([zlib.crc32(repr(list(own.values())).encode())], _WHAT)):
            return tensors
        first = unpack_tree(client.broadcast_bytes(pack_tree(own), source=0))
        matches = client.gather([True, *(own.get(name) == each for name, each in first.items())], _WHAT).min(axis=0)
        return {name: tensors[name] for name, is_alike in zip(first, matches[1:], strict=True) if is_alike}

    def _mean(self, buffer: torch.Tensor) -> None:
        """Average over the workers in float64, weighted by sample count."""
        weight = float(self._worker.metrics.num_samples)
        values = buffer.detach().double().cpu().reshape(-1).numpy()
        total = np.append(values * weight if weight else np.zeros_like(values), weight)  # a mask's inf * 0 is NaN
        self._worker.client.sum_(total, _WHAT, everyone=True)
        if total[-1] > 0:
            buffer.copy_(torch.from_numpy(total[:-1] / total[-1]).view(buffer.shape))

    def _largest(self, buffer: torch.Tensor) -> None:
        """Take the maximum over the workers. Each fills one row of a sum of bytes, which is exact for any dtype."""
        own = buffer.detach().cpu().reshape(-1).numpy()
        rows = np.zeros((self._worker.num_workers, own.size), own.dtype)
        rows[self._worker.worker_index] = own
        self._worker.client.sum_(rows.reshape(-1).view(np.uint8), _WHAT, everyone=True)
        buffer.copy_(torch.from_numpy(rows.max(axis=0)).view(buffer.shape))
