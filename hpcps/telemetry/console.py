"""The progress line: plain lines in a file, one live line with a bar in the last row of a terminal.

That row is kept out of what scrolls, and the cursor stays where it is, so whatever the script prints, half lines too,
needs no care. Ranks never see the terminal: they print plain lines, and ``hpcps launch`` makes the live one of them.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import select
import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from hpcps.core.events import ProgressEvent
    from hpcps.telemetry.diagnosis import Diagnosis

__all__ = ["Console", "fitted", "is_terminal", "relay"]

_LINE = re.compile(rb"hpcps: (epoch \d+\S*, [^\n]* samples/s[^\n]*; [^\r\n]*)\r?\n")
_DONE = re.compile(r", (\d+)% done")
_SHORTEST_BAR, _LONGEST_BAR = 6, 30
"""Columns."""
_LEAST_ROWS = 3
_SAVE, _RESTORE, _FREE_ROW = "\x1b7", "\x1b8", "\x1bD\x1b[J\x1bM"
"""VT100: the cursor's place; and down, clear and up again, after which it is not in the last row."""
_LOOK_S = 0.2
"""Between two looks at a child that says nothing: what it started may keep the pipe open after its end."""


def is_terminal() -> bool:
    """True where a live line can be drawn."""
    try:
        is_in_front = os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except (OSError, ValueError, AttributeError):  # no terminal, or not even a file
        return False
    return is_in_front and os.environ.get("TERM", "dumb") != "dumb"


class Console:
    """Shows progress on stderr; a live line leaves its last state behind as a plain one."""

    def __init__(self, *, is_live: bool = False) -> None:
        self._is_live = is_live
        self._row = 0
        """Of the live line, from 1; 0: there is none."""
        self._last = ""
        self._progress: ProgressEvent | None = None

    def show(self, progress: ProgressEvent, verdict: Diagnosis | None) -> None:
        self._progress = progress.after(self._progress)
        self.show_line(str(self._progress))

    def show_line(self, line: str) -> None:
        """The same, of its text."""
        self._last = line
        columns, row = os.get_terminal_size(sys.stderr.fileno()) if self._is_live and is_terminal() else (0, 0)
        if row < _LEAST_ROWS:
            self._print()
            return
        if row != self._row:
            _write(f"{_FREE_ROW}{_SAVE}\x1b[1;{row - 1}r{_RESTORE}")
            self._row = row
            atexit.register(self.close)
        marks = "█░" if (sys.stderr.encoding or "").lower() == "utf-8" else "#-"
        _write(f"{_SAVE}\x1b[{row}H{fitted(self._last, columns - 1, marks=marks)}\x1b[K{_RESTORE}")

    def close(self) -> None:
        if self._row:
            self._print()

    def _print(self) -> None:
        if self._row:
            _write(f"{_SAVE}\x1b[r\x1b[{self._row}H\x1b[K{_RESTORE}")
            self._row = 0
            atexit.unregister(self.close)
        _write(f"hpcps: {self._last}\n")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def fitted(line: str, width: int, *, marks: str = "█░") -> str:
    """A progress line with a bar, in so many columns: what is left and what holds it back go last."""
    done = _DONE.search(line)
    numbers, _, verdict = _DONE.sub("", line, count=1).rpartition("; ")
    epoch, rate, *others = parts = numbers.split(", ")
    logged = [part for part in others if not part.startswith("ETA ")]
    spare = [*logged[:1], rate, epoch, *logged[1:]]
    while True:
        text = f"{f' {done[1]}% ' if done else ''}{', '.join(parts)}; {verdict}"
        if not spare or len(text) + _SHORTEST_BAR * bool(done) <= width:
            break
        parts.remove(spare.pop())
    if done:
        length = max(_SHORTEST_BAR, min(_LONGEST_BAR, (width - len(text)) // _SHORTEST_BAR * _SHORTEST_BAR))
        text = (marks[0] * (length * int(done[1]) // 100)).ljust(length, marks[1]) + text
    return text[:width]


def relay(child: subprocess.Popen[bytes]) -> None:
    """Hand on what a child writes into its pipe for stderr, if any, until it ends; progress becomes a live line."""
    if child.stderr is None:
        return
    console = Console(is_live=True)
    with child.stderr as pipe:
        while True:
            has_ended = child.poll() is not None
            if not select.select([pipe], [], [], 0 if has_ended else _LOOK_S)[0]:
                if has_ended:
                    break
                continue
            if not (text := os.read(pipe.fileno(), 1 << 16)):
                break
            with contextlib.suppress(OSError):  # a job whose terminal is gone has still to save itself
                sys.stderr.buffer.write(_LINE.sub(b"", text))
                sys.stderr.flush()
                for line in _LINE.findall(text):
                    console.show_line(line.decode(errors="replace"))
    with contextlib.suppress(OSError):
        console.close()
