"""The display interface, and the displays that a job's settings select."""

from __future__ import annotations

import logging
import os
from typing import Protocol

from hpcps.core.config import LogConfig
from hpcps.core.events import ProgressEvent
from hpcps.errors import LaunchError
from hpcps.telemetry.console import RELAY_VARIABLE, Console, is_terminal
from hpcps.telemetry.diagnosis import Diagnosis
from hpcps.telemetry.prometheus import Prometheus
from hpcps.telemetry.tensorboard import TensorBoard

__all__ = ["Display", "open_displays"]

logger = logging.getLogger(__name__)


class Display(Protocol):
    """Shows the progress of a job."""

    def show(self, progress: ProgressEvent, diagnosis: Diagnosis | None) -> None:
        """Show new progress. The diagnosis is None during the warm-up."""

    def close(self) -> None:
        """Release resources at the end of the job."""


def open_displays(config: LogConfig, *, is_alone: bool, restarts: bool = False) -> list[Display]:
    """Open the displays that the settings select.

    Args:
        config: the log settings.
        is_alone: there is no launcher between this process and the terminal.
        restarts: the job restarts automatically, possibly on another host, so a failing display is only a warning.

    Raises:
        LaunchError: a library is missing, a directory is not writable, or a port is in use.
    """
    is_relayed = RELAY_VARIABLE in os.environ and not is_terminal()
    displays: list[Display] = [Console(is_live=is_alone and is_terminal(), is_relayed=is_relayed)]
    for kind, place in ((TensorBoard, config.tensorboard), (Prometheus, config.prometheus)):
        try:
            displays += [kind(place)] if place else []
        except LaunchError as error:
            if not restarts:
                raise
            logger.warning("%s; the job continues without it", error)
    return displays
