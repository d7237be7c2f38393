"""Keeps DataLoader workers alive through the SIGTERM that asks a job to write a checkpoint and exit."""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import signal
from collections.abc import Callable
from multiprocessing.sharedctypes import RawValue
from typing import Any

__all__ = ["IgnoreFirstTerm"]


@functools.cache
def _rank_exits() -> Any:
    """Return a shared flag that is set before this process terminates and joins its children at exit."""
    exits = RawValue(ctypes.c_bool)
    atexit.register(setattr, exits, "value", True)  # registered after the handler of multiprocessing, so it runs first
    return exits


class IgnoreFirstTerm:
    """A ``worker_init_fn`` that ignores the first SIGTERM, and then calls the script's own ``init``.

    The rank got that signal too, and needs batches until the checkpoint is taken. A SIGTERM from the exiting rank
    itself always ends the DataLoader worker.
    """

    def __init__(self, init: Callable[[int], None] | None) -> None:
        self._init = init
        self._rank_exits = _rank_exits()

    def __call__(self, worker_id: int) -> None:
        signal.signal(signal.SIGTERM, self._on_term)
        if self._init is not None:
            self._init(worker_id)

    def _on_term(self, *_: object) -> None:
        if self._rank_exits.value:
            os._exit(0)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
