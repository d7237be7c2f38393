"""Console progress: plain lines in a file, or one live line with a bar in the last row of a terminal.

That row is excluded from the scroll region and the cursor is always restored, so the script's own output, including
partial lines, is unaffected. Ranks under a launcher cannot see the terminal. If `RELAY_VARIABLE` is set, they append
the line's fields as JSON to each plain line, and ``hpcps launch`` draws the live line from those fields.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import select
import subprocess
import sys
import time
from typing import TYPE_CHECKING

import msgspec

from hpcps.core.events import ProgressEvent, ProgressLine

if TYPE_CHECKING:
    from hpcps.telemetry.findings import Diagnosis

__all__ = ["RELAY_VARIABLE", "Console", "fitted", "is_terminal", "relay"]

RELAY_VARIABLE = "HPCPS_RELAY_PROGRESS"
"""Environment variable that ``hpcps launch`` sets for its ranks when it passes their stderr through `relay`."""
_SEPARATOR = "\x1e"
"""ASCII record separator, between a plain line and its JSON. The plain line serves anyone who redirects stderr."""
_RECORD = re.compile(rf"hpcps: [^\n{_SEPARATOR}]*{_SEPARATOR}(\{{[^\n]*\}})\r?\n".encode())
_SHORTEST_BAR, _LONGEST_BAR = 6, 30
"""Bounds on the width of the bar, in columns."""
_MIN_ROWS = 3
_SAVE, _RESTORE, _FREE_ROW = "\x1b7", "\x1b8", "\x1bD\x1b[J\x1bM"
"""VT100 codes: save and restore the cursor; and down, clear, up, which moves the cursor out of the last row."""
_POLL_S = 0.2
"""Poll interval for a silent child; its descendants may keep the pipe open after it exits."""


def is_terminal() -> bool:
    """True if stderr is a foreground terminal that can show a live line."""
    try:
        is_in_front = os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except (OSError, ValueError, AttributeError):  # not a terminal, or not even a file
        return False
    return is_in_front and os.environ.get("TERM", "dumb") != "dumb"


class Console:
    """Shows progress on stderr. When a live line is closed, its last state is printed as a plain line.

    Args:
        is_live: draw a live line whenever stderr is a terminal.
        is_relayed: `relay` reads stderr, so plain lines also carry their fields.
        plain_s: the least time between plain lines that are not relayed. The last one is always printed.
    """

    def __init__(self, *, is_live: bool = False, is_relayed: bool = False, plain_s: float = 0.0) -> None:
        self._plain_s = plain_s
        self._due_s = 0.0
        self._is_live = is_live
        self._is_relayed = is_relayed
        self._row = 0
        """Row of the live line, from 1; 0: there is none."""
        self._last: ProgressLine | None = None
        """The latest line, until it is printed as a plain line."""
        self._progress: ProgressEvent | None = None

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        self._progress = progress.after(self._progress)
        self.show_line(self._progress.line())

    def show_line(self, line: ProgressLine) -> None:
        """Draw or print a progress line."""
        self._last = line
        columns, row = os.get_terminal_size(sys.stderr.fileno()) if self._is_live and is_terminal() else (0, 0)
        if row < _MIN_ROWS:
            if self._row or self._is_relayed or time.monotonic() >= self._due_s:
                self.close()
            return
        if row != self._row:
            _write(f"{_FREE_ROW}{_SAVE}\x1b[1;{row - 1}r{_RESTORE}")
            self._row = row
            atexit.register(self.close)
        marks = "█░" if (sys.stderr.encoding or "").lower() == "utf-8" else "#-"
        _write(f"{_SAVE}\x1b[{row}H{fitted(line, columns - 1, marks=marks)}\x1b[K{_RESTORE}")

    def close(self) -> None:
        """Print the latest line as a plain line, in place of any live line."""
        if self._last is None:
            return
        if self._row:
            _write(f"{_SAVE}\x1b[r\x1b[{self._row}H\x1b[K{_RESTORE}")
            self._row = 0
        fields = _SEPARATOR + msgspec.json.encode(self._last).decode() if self._is_relayed else ""
        _write(f"hpcps: {self._last}{fields}\n")
        self._last = None
        self._due_s = time.monotonic() + self._plain_s


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def fitted(line: ProgressLine, width: int, *, marks: str = "█░") -> str:
    """Render a progress line with a bar in ``width`` columns. The ETA and the diagnosis are never dropped."""
    percent = line.done_percent
    parts = [line.epoch, line.throughput, *line.details, *filter(None, [line.eta])]
    optional = [*line.details[:1], line.throughput, line.epoch, *line.details[1:]]  # most important first
    while True:
        text = f"{'' if percent is None else f' {percent}% '}{', '.join(parts)}; {line.diagnosis}"
        if not optional or len(text) + (0 if percent is None else _SHORTEST_BAR) <= width:
            break
        parts.remove(optional.pop())
    if percent is not None:
        length = max(_SHORTEST_BAR, min(_LONGEST_BAR, (width - len(text)) // _SHORTEST_BAR * _SHORTEST_BAR))
        text = (marks[0] * (length * percent // 100)).ljust(length, marks[1]) + text
    return text[:width]


def relay(child: subprocess.Popen[bytes]) -> None:
    """Forward a child's stderr, if it is piped, until the child exits. Progress records become a live line."""
    if child.stderr is None:
        return
    console = Console(is_live=True)
    with child.stderr as pipe:
        while True:
            has_ended = child.poll() is not None
            if not select.select([pipe], [], [], 0 if has_ended else _POLL_S)[0]:
                if has_ended:
                    break
                continue
            if not (text := os.read(pipe.fileno(), 1 << 16)):
                break
            # A job whose terminal is gone must still checkpoint. Output of other ranks may garble a record.
            with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
                sys.stderr.buffer.write(_RECORD.sub(b"", text))
                sys.stderr.flush()
                for record in _RECORD.findall(text):
                    console.show_line(msgspec.json.decode(record, type=ProgressLine))
    with contextlib.suppress(OSError):
        console.close()
