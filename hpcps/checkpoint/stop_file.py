"""The file ``stop`` in a checkpoint directory, by which a user asks the job to save and exit."""

from __future__ import annotations

import contextlib
import stat
from pathlib import Path

__all__ = ["StopFile"]


class StopFile:
    """An empty stop file is deleted once it is seen. One with content is kept, and counts again when it is touched.

    Args:
        folder: the checkpoint directory.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "stop"
        self._seen_ns: int | None = None

    def poll(self) -> bool:
        """True if the file was created or touched since the last call."""
        try:
            found = self.path.stat()
        except OSError:
            return False
        if not stat.S_ISREG(found.st_mode) or found.st_mtime_ns == self._seen_ns:
            return False
        self._seen_ns = found.st_mtime_ns
        if not found.st_size:
            with contextlib.suppress(OSError):
                self.path.unlink()
                self._seen_ns = None
        return True
