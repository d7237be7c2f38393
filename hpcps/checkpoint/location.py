"""Decides which directory a job saves to, and tells ``hpcps launch --requeue`` if it is not the default one.

The launcher reads the job's progress from that directory. It finds it in a *record*, the file ``DEFAULT_DIR.json``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import os
from dataclasses import dataclass
from pathlib import Path

from hpcps.core.config import CheckpointConfig
from hpcps.core.paths import absolute_path

__all__ = ["Record", "choose_directory", "read_record", "remove_record", "write_record"]

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """Where a Slurm job saved last.

    Args:
        directory: the checkpoint directory; empty: there is no record.
        attempt: Slurm's restart count at that time.
        started_over: the attempt did not resume, because the one before had saved to another directory.
    """

    directory: str = ""
    attempt: str = ""
    started_over: bool = False


def choose_directory(config: CheckpointConfig, folder: str | os.PathLike[str], *, is_open: bool, warns: bool) -> str:
    """The directory of a job whose script calls ``job.checkpoint(folder)`` now, in its current working directory.

    Args:
        config: the settings in force.
        folder: the script's argument.
        is_open: the job already saves to ``config.dir``.
        warns: warn if ``folder`` is overridden.
    """
    wanted = absolute_path(folder or "")
    if not config.dir or (wanted and config.dir == config.default_dir and not is_open):
        return wanted
    if warns and wanted and os.path.realpath(wanted) != os.path.realpath(config.dir):
        reason = "call it once, before the first epoch" if is_open else "checkpoint.dir (--checkpoint-dir) overrides it"
        logger.warning("checkpoints go to %s, not to job.checkpoint(%r): %s", config.dir, os.fspath(folder), reason)
    return config.dir


def write_record(config: CheckpointConfig, *, resumed: bool) -> None:
    """Record the directory that a job has opened, and warn if a requeued job has left its checkpoints behind."""
    if not config.default_dir:
        return
    before = read_record(config)
    attempt = os.environ.get("SLURM_RESTART_COUNT", "0")
    if config.dir == config.default_dir and not before.directory:
        return
    started_over = not resumed and before.directory not in ("", config.dir) and before.attempt != attempt
    if started_over:
        logger.warning(
            "training starts over: the previous attempt saved to %s, but the script now names %s; name the same"
            " directory in each attempt, or pass --checkpoint-dir",
            before.directory,
            config.dir,
        )
    record = Record(directory=config.dir, attempt=attempt, started_over=started_over)
    try:
        _record_path(config).write_text(json.dumps(dataclasses.asdict(record)))
    except OSError as error:
        logger.warning("cannot write %s: %s; a job that is lost twice is not requeued", error.filename, error.strerror)


def read_record(config: CheckpointConfig) -> Record:
    """The job's record; an empty one if there is none."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        if config.default_dir:
            return Record(**json.loads(_record_path(config).read_text()))
    return Record()


def remove_record(config: CheckpointConfig) -> None:
    """Remove the record of a job that has ended."""
    if read_record(config).directory:
        with contextlib.suppress(OSError):
            _record_path(config).unlink()


def _record_path(config: CheckpointConfig) -> Path:
    return Path(f"{absolute_path(config.default_dir)}.json")
