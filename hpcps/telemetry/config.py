"""Settings of logs, events and metrics."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.core.fields import require, setting

__all__ = ["LogConfig", "USUAL_DIR"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LogConfig:
    """What a run writes down."""

    dir: str = setting("", "folder of per-rank logs and events; empty: none for one process, else hpcps-run")
    level: str = setting("info", "console level of rank 0: debug, info, warning, error")
    progress_s: float = setting(2.0, "seconds between two progress lines, above 0")
    trace_at: tuple[int, ...] = setting((), "steps, 2 or later, with which a dozen are traced; see hpcps trace")
    tensorboard: str = setting("", "folder of scalars for TensorBoard, as often as progress lines; empty: none")
    prometheus: str = setting(
        "", "PORT on the first server's loopback, or HOST:PORT, of a page of metrics; empty: none"
    )

    def __post_init__(self) -> None:
        levels = ("debug", "info", "warning", "error")
        require(self.level in levels, "log.level", self.level, " or ".join(levels), "choose one")
        require(self.progress_s > 0, "log.progress_s", self.progress_s, "above 0", "try 2")
        require(min(self.trace_at, default=2) >= 2, "log.trace_at", self.trace_at, "steps of 2 or more", "try 100")
        port = self.prometheus.rpartition(":")[2]
        fits = not self.prometheus or (port.isdecimal() and 0 < int(port) < 65536)
        require(fits, "log.prometheus", self.prometheus, "PORT or HOST:PORT with a port of 1 to 65535", "try 9400")


USUAL_DIR = "hpcps-run"
"""Of logs and events, where ``log.dir`` is empty."""
