"""Makes the paths in a job's settings absolute when the job starts."""

from __future__ import annotations

from dataclasses import replace

from hpcps.core.config import RunConfig
from hpcps.core.paths import absolute_path
from hpcps.core.settings import Resolved

__all__ = ["SCRIPT", "with_absolute_paths"]

SCRIPT = "script"
"""Source of the settings that the script passes to ``hpcps.init``."""


def with_absolute_paths(resolved: Resolved, start_dir: str) -> RunConfig:
    """The settings with absolute paths, and with ``checkpoint.default_dir`` applied.

    Args:
        resolved: the settings; the script's own paths are relative to the current directory.
        start_dir: the directory that other paths are relative to; empty: the current one.
    """
    config = resolved.config

    def path(name: str, text: str) -> str:
        return absolute_path(text, "" if resolved.sources[name] == SCRIPT else start_dir)

    board = config.log.tensorboard
    default_dir = "" if config.ddp else path("checkpoint.default_dir", config.checkpoint.default_dir)
    checkpoint_dir = path("checkpoint.dir", config.checkpoint.dir) or default_dir
    start_from = path("checkpoint.start_from", config.checkpoint.start_from)
    return replace(
        config,
        checkpoint=replace(config.checkpoint, dir=checkpoint_dir, default_dir=default_dir, start_from=start_from),
        log=replace(
            config.log,
            dir=path("log.dir", config.log.dir),
            tensorboard=board if "://" in board else path("log.tensorboard", board),
        ),
        tables=replace(config.tables, dir=path("tables.dir", config.tables.dir)),
        emulate=replace(config.emulate, trace=path("emulate.trace", config.emulate.trace)),
    )
