"""Checkpoint settings."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.config.fields import Count, Natural, require, setting, validated
from hpcps.core.units import parse_seconds
from hpcps.errors import ConfigError

__all__ = ["LAUNCH_VARIABLE", "REQUEUE", "CheckpointConfig"]


@validated("checkpoint")
@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig:
    """Where and how often a job saves checkpoints."""

    dir: str = setting("", "checkpoint directory: the job resumes from the newest and saves new ones; empty: none")
    default_dir: str = setting("", "checkpoint directory if neither checkpoint.dir nor job.checkpoint names one")
    every: str = setting("10min", "time between checkpoints (90s, 10min, 2h), or a number of global batches")
    keep: Count = setting(3, "number of checkpoints to keep")
    replicas: Natural = setting(
        0, "number of other hosts that keep a copy of each server's checkpoint in memory", example="1"
    )
    time_limit: str = setting(
        "", "run time by which the job saves and exits, such as 2h, 1:30:00 or 90 (minutes); empty: Slurm's time limit"
    )
    start_from: str = setting(
        "", "another job's checkpoint or export to take initial weights from; ignored on resume; empty: none"
    )

    def __post_init__(self) -> None:
        known = not self.time_limit or self.time_limit_s > 0
        require(known, "checkpoint.time_limit", self.time_limit, "a time such as 55min", "try 2h")
        fits = self.every_steps > 0 or self.every_s > 0
        require(fits, "checkpoint.every", self.every, "a time such as 10min, or a number of batches", "try 10min")

    @property
    def is_on(self) -> bool:
        """True if the job saves checkpoints whether or not the script names a directory."""
        return bool(self.dir or self.default_dir)

    @property
    def every_steps(self) -> int:
        """Global batches between two checkpoints; 0: the interval is a time."""
        return int(self.every) if self.every.strip().isdecimal() and len(self.every) < 20 else 0

    @property
    def every_s(self) -> float:
        """Time between two checkpoints; 0: the interval is a number of batches."""
        return 0.0 if self.every.strip().isdecimal() else _seconds(self.every)

    @property
    def time_limit_s(self) -> float:
        """Time that the job may run; 0: no limit is known."""
        return _seconds(self.time_limit)


LAUNCH_VARIABLE = "HPCPS_LAUNCH_ID"
"""Has the same value in all attempts of one ``hpcps launch``, so that each can take the lock of the one before."""

REQUEUE = 85
"""Exit code of a job that saved a checkpoint in order to resume later."""


def _seconds(text: str) -> float:
    """Parse a time such as 10min or 1:30:00; 0 for any other text."""
    try:
        return parse_seconds(text)
    except ConfigError:
        return 0.0
