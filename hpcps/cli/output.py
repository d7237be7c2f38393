"""Writes the output files of commands, readable only by their owner, like all files of a run."""

from __future__ import annotations

import os
import re
from pathlib import Path

from hpcps.errors import StorageError

__all__ = ["write_private"]

_HEAD_BYTES = 256


def write_private(path: Path, text: str, *, replaces: bytes = b"") -> None:
    """Write an output file with mode 0600.

    Args:
        path: the file.
        text: its content.
        replaces: for a default file name, a pattern that the start of an existing file must match to be overwritten.

    Raises:
        StorageError: the file cannot be written, or another program's file has that name.
    """
    try:
        if replaces and path.is_file():
            with open(path, "rb") as old:
                head = old.read(_HEAD_BYTES)
            if head and not re.match(replaces, head):
                raise StorageError(
                    f"cannot write {path}: it exists and hpcps did not write it; choose another path with --out"
                )
        with open(path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(text)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}; choose another path with --out") from error
