"""The models' part of a checkpoint besides the trained parameters: buffers, extra state, and what the script froze."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from hpcps.core.names import plain_name
from hpcps.errors import ConfigError
from hpcps.torch.state.extra_state import read_extra_state, write_extra_state
from hpcps.torch.state.serialization import pack_tree
from hpcps.torch.state.undo import Undo
from hpcps.torch.step.steps import Steps

__all__ = ["ModelState"]

logger = logging.getLogger(__name__)


class ModelState:
    """Saves and restores the models of one worker. Create it before training or restoring changes them."""

    def __init__(self, steps: Steps) -> None:
        self._buffers = steps.buffers
        self._modules = list(dict.fromkeys(model.module for model in steps.models))
        self._params = {
            f"{index}.{plain_name(name)}": param
            for index, module in enumerate(self._modules)
            for name, param in module.named_parameters()
        }
        self._is_first = steps.worker.worker_index == 0
        self._initial_shapes = _shapes(self._buffers.persistent)
        self._initial_flags = {name: param.requires_grad for name, param in self._params.items()}
        self._unsavable: set[str] = set()

    def save(self) -> dict[str, Any]:
        """Return the fields for a checkpoint."""
        buffers = self._buffers.persistent
        flags = self._initial_flags
        return {
            "buffers": list(buffers.values()),
            "buffer_names": list(buffers),
            "initial_shapes": self._initial_shapes,
            "extra": [self._savable(read_extra_state(module)) for module in self._modules],
            "trainable": {name: not flags[name] for name, p in self._params.items() if p.requires_grad != flags[name]},
        }

    def check(self, saved: Mapping[str, Any]) -> None:
        """Raise `ConfigError` unless the models have the buffers that they had at the start or in the checkpoint."""
        if self._initial_shapes not in (saved.get("initial_shapes"), _shapes(self._saved_buffers(saved))):
            raise ConfigError("cannot resume from the checkpoint: its model has other buffers; build the same model")

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the fields from `save`."""
        self._buffers.load(self._saved_buffers(saved))
        for module, extra in zip(self._modules, saved.get("extra", ()), strict=False):
            write_extra_state(module, extra)
        for name, is_trained in saved.get("trainable", {}).items():
            if name in self._params:
                self._params[name].requires_grad_(is_trained)

    def hold(self) -> Callable[[], None]:
        """Return a function that puts the models back to their current state, including all parameters."""
        state = self.save() | {"trainable": {name: param.requires_grad for name, param in self._params.items()}}
        undo = Undo([state, self._params])

        def put_back() -> None:
            undo()
            self.restore(state)

        return put_back

    def _saved_buffers(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        if "buffer_names" in saved:
            return dict(zip(saved["buffer_names"], saved["buffers"], strict=True))
        # Without names, a checkpoint has the non-persistent buffers too.
        names = list(self._buffers.tensors)
        persistent = self._buffers.persistent
        if len(names) != len(saved["buffers"]):
            return {str(index): each for index, each in enumerate(saved["buffers"])}
        return {name: each for name, each in zip(names, saved["buffers"], strict=True) if name in persistent}

    def _savable(self, extra: dict[str, Any]) -> dict[str, Any]:
        found = {}
        for name, value in extra.items():
            try:
                pack_tree(value, name=f"{name!r} of the model's state_dict")
                found[name] = value
            except ConfigError as error:
                if name not in self._unsavable and self._is_first:
                    logger.warning("%s. It is reinitialized when the job resumes", error)
                self._unsavable.add(name)
        return found


def _shapes(tensors: Mapping[str, Any]) -> dict[str, list[int]]:
    return {name: list(tensor.data.shape) for name, tensor in tensors.items()}  # a lazy tensor has no shape
