"""A command in a terminal of its own, and what a person would see there."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import termios
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pyte
from launching import MARK, clean_environment, end_all

__all__ = ["Terminal", "terminal"]


class Terminal:
    """The screen and the keys of a command."""

    def __init__(self, child: subprocess.Popen[bytes], line: int, screen: pyte.Screen) -> None:
        self.child, self.screen, self._line = child, screen, line
        self._stream = pyte.ByteStream(screen)

    @property
    def rows(self) -> list[str]:
        return [row.rstrip() for row in self.screen.display]

    @property
    def text(self) -> str:
        return "\n".join(self.rows)

    def press(self, keys: str) -> None:
        os.write(self._line, keys.encode())

    def wait(self, until: Callable[[], object], *, limit_s: float = 90.0) -> None:
        """Show what comes until a condition holds."""
        end_s = time.monotonic() + limit_s
        while not until():
            has_ended = self.child.poll() is not None
            assert time.monotonic() < end_s and (self._show(0.1) or not has_ended or until()), self.text

    def finish(self) -> int:
        """Show all up to the command's end; its exit code."""
        self.wait(lambda: self.child.poll() is not None)
        while self._show(0):
            pass
        return self.child.wait()

    def _show(self, timeout_s: float) -> bool:
        has_output = bool(select.select([self._line], [], [], timeout_s)[0])
        if has_output:
            self._stream.feed(os.read(self._line, 1 << 16))
        return has_output


@contextlib.contextmanager
def terminal(words: Sequence[str], folder: Path, *, columns: int = 80, rows: int = 24) -> Iterator[Terminal]:
    """Start a command; nothing of it is left afterwards."""
    line, its = os.openpty()
    fcntl.ioctl(its, termios.TIOCSWINSZ, struct.pack("4H", rows, columns, 0, 0))
    mark, screen = uuid.uuid4().hex, pyte.Screen(columns, rows)
    screen.write_process_input = lambda response: os.write(line, response.encode())
    environ = clean_environment(TERM="xterm", LC_ALL="C.UTF-8", COLUMNS=str(columns), LINES=str(rows), **{MARK: mark})
    child = subprocess.Popen(["setsid", "--ctty", *words], cwd=folder, env=environ, stdin=its, stdout=its, stderr=its)
    try:
        yield Terminal(child, line, screen)
    finally:
        end_all(mark)
        child.wait()
        os.close(line)
        os.close(its)
