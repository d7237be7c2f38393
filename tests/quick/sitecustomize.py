"""Halves the start time of test ranks: with its first optimizer torch loads its compiler, only to leave that out.

It is loaded as usual when it is really used. And Python does not scan all that torch has loaded so
far for garbage again and again, which is a fifth of the rest.
"""

from __future__ import annotations

import gc
import importlib
import sys
import types
from typing import Any


class _Later(types.ModuleType):
    @staticmethod
    def disable(function: Any, *_: object, **__: object) -> Any:
        return function

    @staticmethod
    def graph_break(*_: object, **__: object) -> None:
        """Nothing is being compiled."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__path__":
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        return getattr(importlib.import_module(self.__name__), name)


sys.modules["torch._dynamo"] = _Later("torch._dynamo")
gc.set_threshold(100_000)
