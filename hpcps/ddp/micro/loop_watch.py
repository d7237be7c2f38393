"""Notices when the body of a loop begins to run other operators, for loops whose last step is not known beforehand.

It lists the operators of a step's first micro-batch, outside the model and the backward pass. It judges nothing: a new
list starts a probe of the next micro-batches of the same step.
"""

from __future__ import annotations

import enum
from typing import Any

from hpcps.torch.trace.op_trace import OpTrace

__all__ = ["LoopWatch"]

_MAX_OPS = 64
"""Operators that may be listed in every step; each costs about 10 microseconds."""
_MAX_LISTS = 8
"""Operators that depend on the data would start probes without end."""


class _Scope(enum.IntEnum):
    """What is watched. It shrinks when a limit is exceeded, as by a teacher's forward pass."""

    NOTHING = 0
    AFTER_BACKWARD = 1
    BODY = 2


class LoopWatch(OpTrace):  # type: ignore[no-untyped-call]
    """The operators of one loop on one worker."""

    def __init__(self) -> None:
        self._scope = _Scope.BODY
        self._listed: list[int] = []
        self._known: set[tuple[int, ...]] = {()}
        super().__init__()
        self.stop()

    def enter_body(self, *, is_after_backward: bool = False) -> None:
        """Run when the loop's own code begins or continues."""
        if self._scope >= (_Scope.AFTER_BACKWARD if is_after_backward else _Scope.BODY):
            self.resume()

    def take_change(self) -> bool:
        """Run after a watched micro-batch, and return whether no earlier one has run the same operators."""
        listed = tuple(self._listed)
        self._listed.clear()
        is_new = listed not in self._known
        self._known.add(listed)
        if len(self._known) > _MAX_LISTS or (len(listed) > _MAX_OPS and not is_new):
            self._scope = _Scope(self._scope - 1)
            self._known = {()}
        return is_new

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._is_stopped:
            self._listed.append(id(func))
        return func(*args, **(kwargs or {}))
