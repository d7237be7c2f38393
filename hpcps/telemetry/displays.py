"""What a display is, and which ones a job has."""

from __future__ import annotations

import logging
from typing import Protocol

from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.config import LogConfig
from hpcps.telemetry.console import Console, is_terminal
from hpcps.telemetry.diagnosis import Diagnosis
from hpcps.telemetry.prometheus import Prometheus
from hpcps.telemetry.tensorboard import TensorBoard

__all__ = ["Display", "open_displays"]

logger = logging.getLogger(__name__)


class Display(Protocol):
    """Shows the progress of a job."""

    def show(self, progress: ProgressEvent, verdict: Diagnosis | None) -> None:
        """The job got on; there is no verdict while it warms up."""

    def close(self) -> None:
        """The job is over."""


def open_displays(config: LogConfig, *, is_alone: bool, goes_on: bool = False) -> list[Display]:
    """Those that the settings ask for.

    Args:
        config: the settings.
        is_alone: no launcher stands between this process and the terminal.
        goes_on: the job begins again by itself, perhaps elsewhere: no display is worth its end.

    Raises:
        LaunchError: a library is missing, a folder cannot be written, or a port is taken.
    """
    displays: list[Display] = [Console(is_live=is_alone and is_terminal())]
    for kind, place in ((TensorBoard, config.tensorboard), (Prometheus, config.prometheus)):
        try:
            displays += [kind(place)] if place else []
        except LaunchError as error:
            if not goes_on:
                raise
            logger.warning("%s; the job goes on without", error)
    return displays
