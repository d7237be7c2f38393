"""What hybrid mode needs to know about the script's collectives."""

from __future__ import annotations

import sys
from contextlib import nullcontext as unintercepted
from typing import Any

__all__ = ["call_site", "num_collectives", "unintercepted"]

_LIBRARIES = ("torch.", "accelerate.", "lightning.", "hpcps.ddp.", "hpcps.torch.", "hpcps.integrations.")


def num_collectives(group: Any) -> int:
    """Return the number of a process group's collectives so far, also from C++; 0 if its backend does not count."""
    try:
        return int(group._get_sequence_number_for_group())
    except (AttributeError, RuntimeError):
        return 0


def call_site() -> str:
    """Return the file and line of the script's innermost call."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(_LIBRARIES):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
