"""Makes a user's paths absolute, so that they hold on other ranks and after ``os.chdir``, and reads kernel files."""

from __future__ import annotations

import os
from pathlib import Path

__all__ = ["absolute_path", "read_kernel_file", "user_path"]


def user_path(text: str | os.PathLike[str]) -> Path:
    """A path with ``~`` expanded. As in a shell, the name of an unknown user stays as it is."""
    return Path(os.path.expanduser(text))


def absolute_path(path: str | os.PathLike[str], base: str = "") -> str:
    """Expand ``~`` and make a path absolute, without resolving links. An empty path stays empty.

    Args:
        path: the path as the user wrote it.
        base: the directory that it is relative to; empty: the current one.
    """
    text = os.fspath(path)
    return str(Path(base, user_path(text)).absolute()) if text else ""


def read_kernel_file(path: Path) -> str:
    """The stripped text of a file in /proc or /sys; empty if it is missing or unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
