"""Writes the events of a rank as JSON lines, with wall-clock times so that the files of all ranks can be merged.

The steps of a long run go to HDF5 tables.
"""

from __future__ import annotations

import bisect
import contextlib
import logging
import operator
import os
import struct
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, TypeAlias, get_type_hints

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.core.events import EVENT_VERSION, EndEvent, Event, RunEvent, StepEvent
from hpcps.core.host_memory import free_memory, peak_memory
from hpcps.errors import DataError
from hpcps.files.hdf5_file import allocate_dataset, as_os_error
from hpcps.telemetry.logs import open_file

__all__ = ["EventLog", "StepTables", "Steps", "as_steps", "join_steps", "read_steps"]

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
        self._encoder = msgspec.json.Encoder(enc_hook=lambda scalar: scalar.item())  # of NumPy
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


# --- step tables -------------------------------------------------------------------------------------
# Stores the steps of a long run in HDF5 tables, which are a quarter the size of JSON lines and need no parsing.
#
# HDF5 allocates a contiguous table and closes the file; each step is then one ``pwrite`` into its row. The file is
# therefore always valid, needs no lock, and can be read while it grows. Unwritten rows are sparse zeros. When a table
# is full, the next file gets a larger one: ``steps-r001-00.h5``, ``steps-r001-01.h5``, ...


Steps: TypeAlias = "np.recarray[Any, Any]"
"""One row per step, with the fields of `StepEvent`."""

FIRST_ROWS = 1 << 14
"""Rows in the first table; each further table has twice as many."""

_KINDS = get_type_hints(StepEvent)
_NAMES = sorted(StepEvent.__struct_fields__, key=lambda name: name == "step")
"""The step number, which is never 0, is the last column, so a row that has it is complete."""
_CODES = [{int: "iq", float: "fd"}[_KINDS[name]][name == "t_s" or name.endswith("_bytes")] for name in _NAMES]
_PACKED = struct.Struct("<" + "".join(_CODES))
_IN_FILE = np.dtype([(name, f"<{code}") for name, code in zip(_NAMES, _CODES, strict=True)])
_IN_MEMORY = np.dtype([(name, _KINDS[name]) for name in _NAMES])
_values = operator.attrgetter(*_NAMES)


class StepTables:
    """Writes the steps of one rank.

    Args:
        folder: the run directory.
        rank: world rank.
        began_s: start time of the run, by which readers identify its files.
    """

    def __init__(self, folder: Path, *, rank: int, began_s: float) -> None:
        self._folder = folder
        self._rank = rank
        self._began_s = began_s
        self._file: int | None = None
        self._num_files = 0
        self._offsets: Iterator[int] = iter(())

    def add(self, step: StepEvent) -> None:
        """Write a row.

        Raises:
            OSError: the disk is full, or the directory is missing or not writable.
        """
        offset = next(self._offsets, None)
        if offset is None or self._file is None:
            self.close()
            self._file, self._offsets = self._open_next()
            offset = next(self._offsets)
        os.pwrite(self._file, _PACKED.pack(*_values(step)), offset)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._file is not None:
            file = self._file
            self._file = None
            os.close(file)

    def _open_next(self) -> tuple[int, Iterator[int]]:
        """Create the next file atomically, and return its descriptor and the offsets of its rows."""
        import h5py

        path = self._folder / f"steps-r{self._rank:03d}-{self._num_files:02d}.h5"
        new = path.with_suffix(".new")
        num_rows = FIRST_ROWS << self._num_files
        new.unlink(missing_ok=True)
        new.touch(0o600, exist_ok=False)
        with as_os_error(), h5py.File(new, "w", locking=False) as file:
            file.attrs.update(version=EVENT_VERSION, began_s=self._began_s)
            first = allocate_dataset(file, "steps", shape=(num_rows,), dtype=_IN_FILE)
        new.replace(path)
        self._num_files += 1
        offsets = range(first, first + num_rows * _PACKED.size, _PACKED.size)
        return os.open(path, os.O_WRONLY | os.O_NOFOLLOW), iter(offsets)


def read_steps(folder: Path, *, rank: int, began_s: float) -> list[npt.NDArray[Any]]:
    """Memory-map the written rows of each of a rank's tables, ignoring the tables of other runs.

    Raises:
        DataError: a file is not a step table.
    """
    tables: list[npt.NDArray[Any]] = []
    while (path := folder / f"steps-r{rank:03d}-{len(tables):02d}.h5").exists():
        import h5py

        try:
            with h5py.File(path, "r", locking=False) as file:
                if file.attrs["began_s"] != began_s:
                    break
                table = file["steps"]
                rows = np.memmap(path, table.dtype, "r", table.id.get_offset(), table.shape)[_NAMES]
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise DataError(
                f"cannot read steps of {str(path)!r}: {error}, need a table as hpcps wrote it; copy it again, or remove"
                " it"
            ) from error
        tables.append(rows[: bisect.bisect_left(rows["step"], True, key=operator.not_)])
    return tables


def as_steps(steps: Iterable[StepEvent]) -> Steps:
    """Convert events to rows."""
    return np.array(list(map(_values, steps)), _IN_MEMORY).view(np.recarray)


def join_steps(parts: Iterable[npt.NDArray[Any]]) -> Steps:
    """Concatenate rows in memory, dropping those that a network file system does not show yet."""
    whole = (np.asarray(part[part["step"] > 0], _IN_MEMORY) for part in parts)
    return np.concatenate([np.empty(0, _IN_MEMORY), *whole]).view(np.recarray)
