"""Lets a trace end inside a call of a compiled model, as it does under ``torch.compile(fully_shard(model))``.

On return, such a call restores the thread's dispatch keys, but not its dispatch modes. If the last mode has left in
between, the next operator without a tensor argument fails. A stopped trace therefore stays until the call has returned.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

from hpcps.torch.trace.op_trace import set_modes, take_modes

__all__ = ["is_in_compiled_call", "keeping_stopped_traces", "release_stopped_traces"]


class _Thread(threading.local):
    kept: tuple[Any, ...] = ()


_thread = _Thread()


@contextmanager
def keeping_stopped_traces() -> Iterator[None]:
    """Run code that may stop a trace. Call `release_stopped_traces` later."""
    before = _get_current_dispatch_mode_stack()
    yield
    if before and not torch._C._len_torch_dispatch_stack() and is_in_compiled_call():
        _thread.kept = tuple(before)
        set_modes(before)


def release_stopped_traces() -> None:
    """Remove the traces that were kept, unless this is inside a compiled call too."""
    if not _thread.kept or is_in_compiled_call():
        return
    set_modes([mode for mode in take_modes() if mode not in _thread.kept])
    _thread.kept = ()


def is_in_compiled_call() -> bool:
    """Return whether this runs inside such a call."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "compile_wrapper":
        frame = frame.f_back
    return frame is not None
