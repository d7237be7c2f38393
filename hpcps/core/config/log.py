"""Settings of logs, events and metrics."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

from hpcps.core.config.fields import Positive, require, setting, validated

__all__ = ["LogConfig", "DEFAULT_DIR", "GRADIENT_SAMPLES", "NUM_COMPARED_STEPS"]

NUM_COMPARED_STEPS = 4
"""Steps with uneven batches whose gradients ``hpcps compare`` checks."""
GRADIENT_SAMPLES = "gradient-samples-w{}.npz"
"""The file of each worker in the log directory that ``hpcps compare`` reads."""


@validated("log")
@dataclass(frozen=True, slots=True, kw_only=True)
class LogConfig:
    """Logs, events and metrics."""

    dir: str = setting("", "directory for per-rank logs and events; empty: hpcps-run, or none for a single process")
    level: Literal["debug", "info", "warning", "error"] = setting(
        "info", "console log level of rank 0: debug, info, warning or error"
    )
    progress_s: Positive = setting(2.0, "seconds between progress lines")
    trace_at: tuple[Annotated[int, Meta(ge=2)], ...] = setting(
        (), "steps (2 or later) at which a 12-step trace starts; see hpcps trace", example="100"
    )
    tensorboard: str = setting("", "directory for TensorBoard scalars, written with each progress line; empty: none")
    prometheus: str = setting(
        "", "Prometheus endpoint on the first server: PORT (loopback only) or HOST:PORT; empty: none"
    )

    def __post_init__(self) -> None:
        port = self.prometheus.rpartition(":")[2]
        fits = not self.prometheus or (port.isdecimal() and 0 < int(port) < 65536)
        require(fits, "log.prometheus", self.prometheus, "PORT or HOST:PORT with a port of 1 to 65535", "try 9400")


DEFAULT_DIR = "hpcps-run"
"""The directory for logs and events if ``log.dir`` is empty."""
