"""Settings of checkpoints."""

from __future__ import annotations

import re
from dataclasses import dataclass

from hpcps.core.fields import require, setting

__all__ = ["CheckpointConfig", "REQUEUE"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig:
    """What outlives the job."""

    dir: str = setting("", "folder of checkpoints: a job goes on from the newest and writes others; empty: none")
    every: str = setting("10min", "time between two, such as 90s, 10min or 2h, or global batches, such as 500")
    keep: int = setting(3, "newest checkpoints that are kept, at least 1")
    replicas: int = setting(0, "other hosts that keep a server's newest state in memory; a restart takes the newest")
    time_limit: str = setting("", "time by which the job saves itself and ends, such as 2h; empty: Slurm's own")

    def __post_init__(self) -> None:
        known = not self.time_limit or self.time_limit_s > 0
        require(known, "checkpoint.time_limit", self.time_limit, "a time such as 55min", "try 2h")
        require(self.keep >= 1, "checkpoint.keep", self.keep, "at least 1", "try 3")
        require(self.replicas >= 0, "checkpoint.replicas", self.replicas, "0 or more", "try 1")
        fits = self.every_steps > 0 or self.every_s > 0
        require(fits, "checkpoint.every", self.every, "a time such as 10min, or a number of batches", "try 10min")

    @property
    def every_steps(self) -> int:
        """Global batches between two; 0: time counts."""
        return int(self.every) if self.every.isdecimal() else 0

    @property
    def every_s(self) -> float:
        """Seconds between two; 0: batches count."""
        return _seconds(self.every)

    @property
    def time_limit_s(self) -> float:
        """Seconds that the job may take; 0: no limit is known."""
        return _seconds(self.time_limit)


REQUEUE = 85
"""Exit code of a job that was saved to go on later."""
_UNITS = {"s": 1.0, "min": 60.0, "h": 3600.0}
_TIME = re.compile(r"(\d+(?:\.\d+)?)\s*(s|min|h)", re.ASCII)


def _seconds(text: str) -> float:
    """Of a time such as 90s, 10min or 2h; 0 for anything else."""
    match = _TIME.fullmatch(text)
    return float(match[1]) * _UNITS[match[2]] if match is not None else 0.0
