"""Optimizer state that waits in host memory during the first batch, which shows whether both fit on the device.

Most optimizers make their state in the first step. It exists earlier with Adagrad, and after a load or a resume.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import torch

from hpcps.torch.devices import spare_memory
from hpcps.torch.trained_model import TrainedModel

__all__ = ["OffloadedState"]

_LEAST_DEVICE_FRAC = 0.05
"""Of the device's free memory: smaller state hardly decides whether a batch fits, and is left alone."""
_MOST_HOST_FRAC = 0.5
"""Of this worker's part of the host's free memory."""


class OffloadedState:
    """Of one worker's optimizers. Their tensors stay the same objects.

    Args:
        models: all that it trains.
    """

    def __init__(self, models: Sequence[TrainedModel]) -> None:
        self._models = models
        self._moved: dict[int, torch.Tensor] = {}
        """By id. A load, or a move to the servers, may have taken them from the optimizer since."""

    def offload(self, free_bytes: int) -> None:
        """Move what has a parameter's shape to the host, if that has room; ``free_bytes`` 0: it is unknown."""
        self._moved = {id(tensor): tensor for tensor, _ in self._away()}
        there = [(tensor, home) for tensor, home in self._held() if tensor.device == home]
        if free_bytes and sum(tensor.nbytes for tensor, _ in there) > _MOST_HOST_FRAC * free_bytes:
            return
        for device in {home for _, home in there}:
            tensors = [tensor for tensor, home in there if home == device]
            spare_bytes = spare_memory(device, lambda: 0, at_peak=False)
            if spare_bytes is not None and sum(each.nbytes for each in tensors) >= _LEAST_DEVICE_FRAC * spare_bytes:
                for tensor in tensors:
                    with contextlib.suppress(RuntimeError):  # something else refers to it: it stays
                        torch.utils.swap_tensors(tensor, tensor.cpu())  # type: ignore[no-untyped-call]
                        self._moved[id(tensor)] = tensor

    def bytes_for(self, device: torch.device) -> int:
        """What `restore` will take of a device."""
        return sum(tensor.nbytes for tensor, home in self._away() if home == device)

    def restore(self) -> None:
        """Move it back."""
        for tensor, home in self._away():
            if tensor.device != home:
                torch.utils.swap_tensors(tensor, tensor.to(home))  # type: ignore[no-untyped-call]
        self._moved = {}

    def _held(self) -> list[tuple[torch.Tensor, torch.device]]:
        """State with the shape of a parameter that is on a device, and that device."""
        return [
            (each, param.device)
            for model in self._models
            for param in model.params
            if param.device.type != "cpu" and param.dim()
            for each in model.optimizer.state.get(param, {}).values()
            if isinstance(each, torch.Tensor) and each.shape == param.shape
        ]

    def _away(self) -> list[tuple[torch.Tensor, torch.device]]:
        return [pair for pair in self._held() if id(pair[0]) in self._moved] if self._moved else []
