"""Optimizer state that waits in host memory during the first batch, which shows whether both fit on the device.

Most optimizers make their state in the first step. It exists earlier with Adagrad, and after a load or a resume.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, TypeAlias
from weakref import WeakValueDictionary

import torch

from hpcps.torch.trained import TrainedModel

__all__ = ["OffloadedState"]

_Entry: TypeAlias = tuple[torch.Tensor, dict[str, Any], str]
"""A parameter, its state, and the name of a tensor there."""
_MOST_HOST_FRAC = 0.5
"""Of this worker's part of the host's free memory."""


class OffloadedState:
    """Of one worker's optimizers.

    Args:
        models: all that it trains.
    """

    def __init__(self, models: Sequence[TrainedModel]) -> None:
        self._models = models
        self._moved: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
        """By id; a load or a move to the servers drops them."""

    def offload(self, free_bytes: int) -> None:
        """Move what has a parameter's shape to the host, if that has room; ``free_bytes`` 0: it is unknown."""
        entries = [(state, name) for param, state, name in self._entries() if state[name].device == param.device]
        if not free_bytes or sum(state[name].nbytes for state, name in entries) <= _MOST_HOST_FRAC * free_bytes:
            for state, name in entries:
                state[name] = moved = state[name].cpu()
                self._moved[id(moved)] = moved

    def bytes_for(self, device: torch.device) -> int:
        """What `restore` will take of a device."""
        return sum(state[name].nbytes for param, state, name in self._away() if param.device == device)

    def restore(self) -> None:
        """Move it back."""
        for param, state, name in self._away():
            state[name] = state[name].to(param.device)
        self._moved.clear()

    def _entries(self) -> Iterator[_Entry]:
        for model in self._models:
            for param in model.params:
                state = model.optimizer.state.get(param, {}) if param.device.type != "cpu" and param.dim() else {}
                for name, each in state.items():
                    if isinstance(each, torch.Tensor) and each.shape == param.shape:
                        yield param, state, name

    def _away(self) -> list[_Entry]:
        entries = self._entries() if self._moved else ()
        return [(param, state, name) for param, state, name in entries if id(state[name]) in self._moved]
