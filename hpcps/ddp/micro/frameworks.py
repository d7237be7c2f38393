"""``--ddp``: patches the training loops of transformers, accelerate and Lightning when the script imports them."""

from __future__ import annotations

import importlib.abc
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType

from hpcps.ddp.micro import accelerate_loop, lightning_loop, trainer_loop
from hpcps.ddp.session import Session

__all__ = ["watch_frameworks"]

_PATCHES = {
    "transformers.trainer": trainer_loop.patch,
    "accelerate.data_loader": accelerate_loop.patch,
    "lightning.pytorch.loops.optimization.automatic": lightning_loop.patch,
    "pytorch_lightning.loops.optimization.automatic": lightning_loop.patch,
}


def watch_frameworks(session: Session) -> None:
    """Let the frameworks' loops move whole micro-batches. No framework is imported for that."""
    callbacks = {name: partial(patch, session=session) for name, patch in _PATCHES.items()}
    for name in callbacks.keys() & sys.modules.keys():
        callbacks[name](sys.modules[name])
    sys.meta_path.insert(0, _AfterImport(callbacks))


class _AfterImport(importlib.abc.MetaPathFinder):
    """Calls a function with a module once that has been executed. The other finders find it."""

    def __init__(self, callbacks: Mapping[str, Callable[[ModuleType], None]]) -> None:
        self._callbacks = callbacks

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._callbacks:
            return None
        others = (each for each in sys.meta_path if each is not self and hasattr(each, "find_spec"))
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            execute(module)
            if module.__name__ == name:  # a loader of an archive serves many modules
                self._callbacks[name](module)

        spec.loader.exec_module = execute_and_call  # type: ignore[method-assign]
        return spec
