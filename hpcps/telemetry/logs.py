"""Each rank has a log file; the console shows the first server from INFO, others from WARNING."""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import os
import re
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from hpcps.core.config import DEFAULT_DIR
from hpcps.errors import LaunchError

__all__ = ["DETAIL", "open_file", "open_logs", "run_dir", "archive_previous_run"]

DETAIL = logging.INFO - 5
"""The level of lines that the rank's file has, but not the console."""


def run_dir(setting: str, *, world_size: int) -> Path | None:
    """Create the run directory, private to the user, and return it; None if nothing is to be written.

    Args:
        setting: ``log.dir``.
        world_size: a single process writes nothing unless ``log.dir`` is set.

    Raises:
        LaunchError: the directory is not writable.
    """
    name = setting or (DEFAULT_DIR if world_size > 1 else "")
    if not name:
        return None
    path = Path(name)
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path):
            return path
    except OSError as error:
        raise LaunchError(
            f"cannot write logs to {str(path.absolute())!r} on {socket.gethostname()}: {error.strerror}; pass a"
            " --log-dir that all hosts share"
        ) from error


def archive_previous_run(folder: Path | None, *, rank: int, world_size: int) -> None:
    """Move a rank's files from an earlier run into a subdirectory named after that run's start time.

    Rank 0 also moves the files of ranks that no longer exist. Only it lists the directory, which all ranks may share.
    """
    if folder is None:
        return
    ranks = [rank]
    if rank == 0:
        names = (re.fullmatch(r"events-r(\d+)\.jsonl", file) for file in os.listdir(folder))
        ranks += sorted({int(name[1]) for name in names if name and int(name[1]) >= world_size})
    for each in ranks:
        numbered = (f"steps-r{each:03d}-{number:02d}.h5" for number in itertools.count())
        tables = itertools.takewhile(lambda name: os.path.lexists(folder / name), numbered)
        _set_aside(folder, [f"events-r{each:03d}.jsonl", f"rank-{each:03d}.log", *tables])


def _set_aside(folder: Path, names: Sequence[str]) -> None:
    if not any((folder / name).exists() for name in names):
        return
    try:
        with open(folder / names[0], encoding="utf-8") as events:
            began_s = float(json.loads(events.readline())["began_s"])
    except (OSError, ValueError, KeyError, TypeError):
        began_s = 0.0
    moment = time.strftime("%Y%m%d-%H%M%S", time.localtime(began_s))
    earlier = folder / f"run-{moment}-{int(began_s % 1 * 1000):03d}"
    earlier.mkdir(mode=0o700, exist_ok=True)
    for name in names:
        with contextlib.suppress(FileNotFoundError):
            targets = (earlier / (f"{name}.{count}" if count else name) for count in itertools.count())
            os.rename(folder / name, next(target for target in targets if not os.path.lexists(target)))


def open_file(path: Path) -> IO[str]:
    """Open a line-buffered file that only its owner can read.

    Raises:
        LaunchError: the path is a symbolic link or is not writable.
    """
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise LaunchError(
            f"cannot write {str(path)!r}: {error.strerror}; need a regular file: remove that path, or choose another"
            " --log-dir"
        ) from error
    return os.fdopen(descriptor, "a", buffering=1)


def open_logs(folder: Path | None, *, rank: int, is_first: bool, level: str) -> None:
    """Set up the ``hpcps`` logger of this rank. A second call replaces the first.

    Args:
        folder: directory of ``rank-NNN.log``; None: no file.
        rank: world rank.
        is_first: this rank is the first server, which logs the job's decisions.
        level: console level of the first server.
    """
    logger = logging.getLogger("hpcps")
    for handler in list(logger.handlers):
        logger.removeHandler(handler)
        handler.close()
    logging.addLevelName(DETAIL, "DETAIL")
    form = f"%(asctime)s %(levelname).1s hpcps rank {rank} on {socket.gethostname()}: %(message)s"
    handlers: list[logging.Handler] = [logging.StreamHandler(sys.stderr)]
    handlers[0].setLevel(level.upper() if is_first else logging.WARNING)
    if folder is not None:
        handlers.append(logging.StreamHandler(open_file(folder / f"rank-{rank:03d}.log")))
    for handler in handlers:
        handler.setFormatter(logging.Formatter(form, "%H:%M:%S"))
        logger.addHandler(handler)
    logger.setLevel(logging.DEBUG if level == "debug" else DETAIL)
    logger.propagate = False
