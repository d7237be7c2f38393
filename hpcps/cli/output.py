"""Files that commands write: readable by their user alone, as all of a run is."""

from __future__ import annotations

import os
import re
from pathlib import Path

from hpcps.errors import StorageError

__all__ = ["write_private"]

_HEAD_BYTES = 256


def write_private(path: Path, text: str, *, replaces: bytes = b"") -> None:
    """Write a file that ``--out`` names the place of.

    Args:
        path: the file.
        text: its content.
        replaces: where the user did not choose the name, a pattern for how earlier output of this command begins.

    Raises:
        StorageError: it cannot be written, or another program's file has that name.
    """
    try:
        if replaces and path.is_file():
            with open(path, "rb") as old:
                head = old.read(_HEAD_BYTES)
            if head and not re.match(replaces, head):
                raise StorageError(
                    f"cannot write {path}: it exists and hpcps did not write it; name another place by --out"
                )
        with open(path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(text)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}; name another place by --out") from error
