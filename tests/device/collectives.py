"""NCCL on the mock device: the part of ``ProcessGroupNCCL`` that is used, for ranks that are threads.

Each call waits on its own stream for those of the others, as late as all else there, and forever if they never arrive.
The calls of a communicator belong together by their order alone: mismatched ones give no sum.
"""

from __future__ import annotations

import itertools
import os
import threading
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from kernels import memory_at, queue

_KINDS = {torch.float32: np.float32, torch.float64: np.float64}
_changed = threading.Condition()
_meetings: dict[tuple[bytes, int], dict[int, Any]] = {}
"""By name of the communicator and number of a call: what each member brings; -1 is the call that makes it."""
_open: set[ProcessGroupNCCL] = set()


def end_processes() -> int:
    """Abort all communicators, as the end of their processes would; returns how many were open.

    A failed job leaves unmatched calls on its streams. Here ranks are threads, so those would block later tests.
    """
    left = list(_open)
    for communicator in left:
        communicator.abort()
    return len(left)


class ProcessGroupNCCL:
    """As torch's, it learns the name of its communicator from the store."""

    def __init__(self, store: torch.distributed.Store, index: int, size: int, timeout: timedelta) -> None:
        if index == 0:
            store.set("name", os.urandom(128))
        self._store, self._name, self._size, self._index = store, store.get("name"), size, index
        self._numbers = itertools.count()
        self._ended = False
        _open.add(self)
        if len(set(self._meet(-1, torch.accelerator.current_device_index()))) < size:
            self.abort()
            raise RuntimeError("NCCL_ERROR_INVALID_USAGE")

    def allreduce(self, tensors: list[torch.Tensor]) -> SimpleNamespace:
        (tensor,) = tensors
        number, place = next(self._numbers), (tensor.data_ptr(), tensor.numel(), _KINDS[tensor.dtype])

        def add() -> None:
            own = memory_at(*place)
            parts = self._meet(number, own.copy())
            is_complete = len({(part.size, part.dtype) for part in parts}) == 1 and len(parts) == self._size
            own[:] = sum(parts[1:], parts[0]) if is_complete else np.nan

        return SimpleNamespace(wait=lambda: queue(add))  # without a wait, the current stream does not see the sum

    def abort(self) -> None:
        with _changed:
            self._ended = True
            _open.discard(self)
            _changed.notify_all()

    def _meet(self, number: int, own: Any) -> list[Any]:
        """What all members bring to a call, in their order."""
        with _changed:
            brought = _meetings.setdefault((self._name, number), {})
            brought[self._index] = own
            _changed.notify_all()
            _changed.wait_for(lambda: len(brought) == self._size or self._ended)
            _meetings.pop((self._name, number - 1), None)  # a member that arrives here has finished that
            return [brought[index] for index in sorted(brought)]
