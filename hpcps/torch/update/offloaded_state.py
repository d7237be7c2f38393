"""Offloads optimizer state to the host during the first batch, which shows whether both fit on the device.

Most optimizers create their state in the first step. It exists earlier with Adagrad, and after a load or a resume.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import torch

from hpcps.torch.device.devices import available_memory
from hpcps.torch.model.trained_model import TrainedModel

__all__ = ["OffloadedState"]

_MIN_DEVICE_FRAC = 0.05
"""State below this fraction of free device memory hardly affects whether a batch fits, and is not offloaded."""
_MAX_HOST_FRAC = 0.5
"""Offloaded state may use at most this fraction of the free host memory available to this worker."""


class OffloadedState:
    """The offloaded optimizer state of one worker's models. The state tensors keep their identity."""

    def __init__(self, models: Sequence[TrainedModel]) -> None:
        self._models = models
        self._moved: dict[int, torch.Tensor] = {}
        """Offloaded tensors by id. A load or a move to the servers may have removed them from the optimizer."""

    def offload(self, free_bytes: int) -> None:
        """Move parameter-shaped state to the host if it fits in ``free_bytes`` (0: unknown)."""
        self._moved = {id(tensor): tensor for tensor, _ in self._offloaded()}
        resident = [(tensor, home) for tensor, home in self._state_tensors() if tensor.device == home]
        if free_bytes and sum(tensor.nbytes for tensor, _ in resident) > _MAX_HOST_FRAC * free_bytes:
            return
        for device in {home for _, home in resident}:
            tensors = [tensor for tensor, home in resident if home == device]
            spare_bytes = available_memory(device, lambda: 0, at_peak=False)
            if spare_bytes is not None and sum(each.nbytes for each in tensors) >= _MIN_DEVICE_FRAC * spare_bytes:
                for tensor in tensors:
                    with contextlib.suppress(RuntimeError):  # a tensor with other references stays on the device
                        torch.utils.swap_tensors(tensor, tensor.cpu())  # type: ignore[no-untyped-call]
                        self._moved[id(tensor)] = tensor

    def bytes_for(self, device: torch.device) -> int:
        """Return the bytes that `restore` will allocate on a device."""
        return sum(tensor.nbytes for tensor, home in self._offloaded() if home == device)

    def restore(self) -> None:
        """Move the state back to its devices."""
        for tensor, home in self._offloaded():
            if tensor.device != home:
                torch.utils.swap_tensors(tensor, tensor.to(home))  # type: ignore[no-untyped-call]
        self._moved = {}

    def _state_tensors(self) -> list[tuple[torch.Tensor, torch.device]]:
        """Return the parameter-shaped state tensors of device parameters, each with its parameter's device."""
        return [
            (each, param.device)
            for model in self._models
            for param in model.params
            if param.device.type != "cpu" and param.dim()
            for each in model.optimizer.state.get(param, {}).values()
            if isinstance(each, torch.Tensor) and each.shape == param.shape
        ]

    def _offloaded(self) -> list[tuple[torch.Tensor, torch.device]]:
        return [pair for pair in self._state_tensors() if id(pair[0]) in self._moved] if self._moved else []
