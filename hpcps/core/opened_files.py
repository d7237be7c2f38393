"""Records which files this process reads, by an audit hook.

It sees what Python code opens, which includes numpy, pandas and ``torch.load``. It does not see other processes, or
libraries that open files in native code. A file in the record is therefore evidence, but a missing one is not.
"""

from __future__ import annotations

import hashlib
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

__all__ = ["OPENED", "OpenedFiles", "digest_file"]

_MAX_PATHS = 4096
_CODE = (".py", ".pyc", ".so")
_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + "/"
_SYSTEM = (_PACKAGE, "/proc/", "/sys/", "/etc/", "/usr/share/", f"{sys.prefix}/lib", f"{sys.base_prefix}/lib")
_NUM_PARTS = 16
_PART_BYTES = 1 << 16


class OpenedFiles:
    """The first paths that have been opened, apart from code and system files.

    Attributes:
        is_wanted: False makes `install` do nothing.
        is_installed: the hook runs.
        read: the files that were opened only for reading.
        rewritten: those of them that the process has then written, which hold its state rather than data.
        listed: the directories that were listed.
        since_ns: when the record began.
    """

    def __init__(self) -> None:
        self.is_wanted = True
        self.is_installed = False
        self._captures: dict[int, list[str]] = {}
        self.clear()

    def install(self) -> None:
        """Begin to record. Python cannot remove the hook."""

        def hook(event: str, arguments: tuple[Any, ...]) -> None:  # it runs for every id(), so it must be short
            if event in {"open", "os.listdir", "os.scandir", "os.rename"}:
                with suppress(Exception):  # it would fail the script's call
                    self._note(event, arguments)

        if self.is_wanted and not self.is_installed:
            self.is_installed = True
            sys.addaudithook(hook)

    def clear(self) -> None:
        """Begin anew, for the next job of this process."""
        self.read: set[str] = set()
        self.rewritten: set[str] = set()
        self.listed: set[str] = set()
        self.since_ns = time.time_ns()

    @contextmanager
    def capture(self) -> Iterator[list[str]]:
        """Divert the files that this thread reads from the record to a list."""
        paths = self._captures[threading.get_ident()] = []
        try:
            yield paths
        finally:
            self._captures.pop(threading.get_ident(), None)

    def _note(self, event: str, arguments: tuple[Any, ...]) -> None:
        if isinstance(arguments[0], int):
            return
        path = os.path.abspath(os.fsdecode(arguments[1 if event == "os.rename" else 0]))
        if event == "os.rename" or (event == "open" and arguments[2] & os.O_ACCMODE != os.O_RDONLY):
            self.rewritten |= {path} & self.read
            return
        if path.endswith(_CODE) or path.startswith(_SYSTEM) or "-packages/" in path:
            return
        paths = self.read if event == "open" else self.listed
        if event == "open" and (captured := self._captures.get(threading.get_ident())) is not None:
            captured.append(path)
        elif len(paths) < _MAX_PATHS:
            paths.add(path)


OPENED = OpenedFiles()


def digest_file(path: str) -> str:
    """Hash the size of a regular file and up to 1 MiB from all over it; empty if it cannot be read."""
    if not os.path.isfile(path):
        return ""
    try:
        with OPENED.capture(), open(path, "rb") as file:
            num_bytes = os.path.getsize(path)
            digest = hashlib.sha256(b"%d" % num_bytes)
            for index in range(_NUM_PARTS):
                file.seek(max(file.tell(), (num_bytes - _PART_BYTES) * index // (_NUM_PARTS - 1)))
                digest.update(file.read(_PART_BYTES))
    except OSError:
        return ""
    return digest.hexdigest()[:16]
