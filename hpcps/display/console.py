"""The progress line: plain lines in a file, one live line with a bar in the last row of a terminal.

enlighten keeps that row out of what scrolls, so whatever the script prints needs no care. Ranks write to their
launcher and never see the terminal: they print plain lines, and ``hpcps launch`` makes the live one of them.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import subprocess
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcps.events import ProgressEvent
    from hpcps.verdict import Verdict

__all__ = ["Console", "fitted", "is_terminal", "relay"]

_LINE = re.compile(rb"hpcps: (epoch \d+\S*, [^\n]* samples/s[^\n]*; [^\r\n]*)\r?\n")
_DONE = re.compile(r", (\d+)% done")
_SHORTEST_BAR, _LONGEST_BAR = 6, 30
"""Columns."""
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
        self._row: Any = None
        self._last = ""

    def show(self, progress: ProgressEvent | str, verdict: Verdict | None = None) -> None:
        self._last = str(progress)
        if not self._is_live:
            self._print()
            return
        if self._row is None:
            import enlighten

            self._row = enlighten.Manager(stream=sys.stderr, threaded=True).status_bar("", leave=False, min_delta=0)
        marks = "█░" if (sys.stderr.encoding or "").lower() == "utf-8" else "#-"
        self._row.update(fitted(self._last, self._row.manager.width - 1, marks=marks))

    def close(self) -> None:
        if self._row is not None:
            row, self._row = self._row, None
            row.close(clear=True)
            row.manager.stop()
            self._print()

    def _print(self) -> None:
        sys.stderr.write(f"hpcps: {self._last}\n")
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
                    console.show(line.decode(errors="replace"))
    with contextlib.suppress(OSError):
        console.close()
