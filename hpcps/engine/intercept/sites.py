"""Finds the script's file and line for a message. No decision may depend on which line it is."""

from __future__ import annotations

import functools
import os
import sys
import sysconfig
from types import FrameType

import torch

__all__ = ["script_site"]

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_PLUMBING = tuple(each + os.sep for each in (_PACKAGE, os.path.dirname(torch.__file__)))
_PATHS = sysconfig.get_paths()
_INSTALLED = tuple(f"{os.sep}{name}{os.sep}" for name in ("site-packages", "dist-packages"))


def script_site() -> str:
    """Return ``file:line`` of the innermost call in the user's own files.

    A program that is installed as a whole has no such call; then it is the innermost one outside torch and hpcps.
    """
    frame: FrameType | None = sys._getframe(1)
    in_library = ""
    while frame is not None:
        path = frame.f_code.co_filename
        if _is_script_file(path):
            return f"{path}:{frame.f_lineno}"
        if not in_library and not _is_plumbing(path):
            in_library = f"{path}:{frame.f_lineno}"
        frame = frame.f_back
    return in_library


@functools.cache
def _is_script_file(path: str) -> bool:
    """Return whether a source file is the user's, as opposed to Python's or an installed package's."""
    is_entry_point = os.path.dirname(path) == _PATHS["scripts"]
    return not (_is_plumbing(path) or is_entry_point or any(part in path for part in _INSTALLED))


@functools.cache
def _is_plumbing(path: str) -> bool:
    is_installed = any(part in path for part in _INSTALLED)
    is_standard = path.startswith(_PATHS["stdlib"] + os.sep) and not is_installed
    return is_standard or path.startswith(("<", *_PLUMBING))
