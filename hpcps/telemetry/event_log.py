"""Writes the events of a rank as JSON lines, with wall-clock times so that the files of all ranks can be merged.

The steps of a long run go to HDF5 tables (`hpcps.telemetry.step_tables`).
"""

from __future__ import annotations

import contextlib
import logging
import time
from pathlib import Path
from typing import Any

import msgspec

from hpcps.core.events import EndEvent, Event, RunEvent, StepEvent
from hpcps.core.host_memory import free_memory, peak_memory
from hpcps.telemetry.logs import open_file
from hpcps.telemetry.step_tables import StepTables

__all__ = ["EventLog"]

logger = logging.getLogger(__name__)

LINE_STEPS = 1000
"""Number of initial steps of a rank that are written as JSON lines (300 kB)."""


class EventLog(contextlib.AbstractContextManager["EventLog"]):
    """Writes ``events-rNNN.jsonl``.

    Args:
        folder: the run directory; None: nothing is written.
        rank: world rank.
    """

    def __init__(self, folder: Path | None, *, rank: int) -> None:
        self.folder = None if folder is None else folder.absolute()  # the script may change its working directory
        self._rank = rank
        self._num_steps = 0
        self._tables: StepTables | None = None
        self._encoder = msgspec.json.Encoder(enc_hook=_plain)
        self._file = None if folder is None else open_file(folder / f"events-r{rank:03d}.jsonl")

    def write(self, event: Event) -> None:
        """Write an event immediately, so that it survives an abort. A full disk stops the log but not the job."""
        if self._file is None or self.folder is None:
            return
        event = msgspec.structs.replace(event, t_s=round(time.time(), 6), rank=self._rank)
        if isinstance(event, RunEvent):
            self._tables = StepTables(self.folder, rank=self._rank, began_s=event.began_s)
        self._num_steps += isinstance(event, StepEvent)
        try:
            if isinstance(event, StepEvent) and self._num_steps > LINE_STEPS and self._tables is not None:
                self._tables.add(event)
            else:
                self._file.write(self._encoder.encode(event).decode() + "\n")
        except OSError as error:
            logger.warning(
                "cannot write events to %s: %s; training continues without them", self.folder, error.strerror
            )
            self.close()

    def end(self) -> None:
        """Record that this rank finished normally, and close the log."""
        if self._file is not None:
            self.write(EndEvent(peak_bytes=peak_memory(), free_bytes=free_memory()))
        self.close()

    def close(self) -> None:
        """Close the files. Idempotent."""
        for file in (self._file, self._tables):
            if file is not None:
                with contextlib.suppress(OSError):  # closing retries a failed write
                    file.close()
        self._file = self._tables = None

    def __exit__(self, *_: object) -> None:
        self.close()


def _plain(value: Any) -> object:
    """Convert a NumPy scalar to a Python number."""
    return value.item()
