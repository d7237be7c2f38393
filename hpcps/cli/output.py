"""Files that commands write: readable by their user alone, as all of a run is."""

from __future__ import annotations

import os
from pathlib import Path

from hpcps.errors import StorageError

__all__ = ["write_private"]


def write_private(path: Path, text: str) -> None:
    """Write a file that ``--out`` names the place of.

    Raises:
        StorageError: it cannot be written.
    """
    try:
        with open(path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(text)
    except OSError as error:
        raise StorageError(f"cannot write {path}: {error.strerror}; name another place by --out") from error
