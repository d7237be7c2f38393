"""NCCL on the mock device: the part of `cupy.cuda.nccl` that is used, for ranks that are threads.

Each call waits on its own stream for those of the others, as late as all else there, and forever if they never arrive.
The calls of a communicator belong together by their order alone: mismatched ones give no sum.
"""

from __future__ import annotations

import itertools
import os
import threading
from typing import Any

import numpy as np
import torch
from kernels import memory_at, queue

NCCL_SUM, NCCL_FLOAT32, NCCL_FLOAT64 = 0, 7, 8
available = True

_KINDS = {NCCL_FLOAT32: np.float32, NCCL_FLOAT64: np.float64}
_changed = threading.Condition()
_meetings: dict[tuple[bytes, int], dict[int, Any]] = {}
"""By name of the communicator and number of a call: what each member brings; -1 is the call that makes it."""
_open: set[NcclCommunicator] = set()


def end_processes() -> int:
    """Abort all communicators, as the end of their processes would; returns how many were open.

    A failed job leaves unmatched calls on its streams. Here ranks are threads, so those would block later tests.
    """
    left = list(_open)
    for communicator in left:
        communicator.abort()
    return len(left)


def get_unique_id() -> bytes:
    return os.urandom(128)


class NcclCommunicator:
    def __init__(self, size: int, name: bytes, index: int) -> None:
        if not isinstance(name, bytes) or len(name) != 128:
            raise TypeError("commId")
        self._name, self._size, self._index = name, size, index
        self._device = torch.accelerator.current_device_index()
        self._numbers = itertools.count()
        self._ended = False
        _open.add(self)
        devices = self._meet(-1, self._device)
        if len(set(devices)) < size:
            self.abort()
            raise RuntimeError("NCCL_ERROR_INVALID_USAGE")

    def allReduce(self, source: int, target: int, count: int, kind: int, op: int, stream: int) -> None:
        assert (source, op) == (target, NCCL_SUM)
        number = next(self._numbers)

        def add() -> None:
            own = memory_at(source, count, _KINDS[kind])
            parts = self._meet(number, own.copy())
            is_complete = len({(part.size, part.dtype) for part in parts}) == 1 and len(parts) == self._size
            own[:] = sum(parts[1:], parts[0]) if is_complete else np.nan

        place = torch.accelerator.current_stream()
        with torch.Stream(stream_id=stream, device_index=self._device, device_type=place.device_type):
            queue(add)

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
