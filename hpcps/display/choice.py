"""What a display is, and which ones a job has."""

from __future__ import annotations

from typing import Protocol

from hpcps.config import LogConfig
from hpcps.display.console import Console, is_terminal
from hpcps.display.prometheus import Prometheus
from hpcps.display.tensorboard import TensorBoard
from hpcps.events import ProgressEvent
from hpcps.verdict import Verdict

__all__ = ["Display", "open_displays"]


class Display(Protocol):
    """Shows the progress of a job."""

    def show(self, progress: ProgressEvent, verdict: Verdict | None) -> None:
        """The job got on; there is no verdict while it warms up."""

    def close(self) -> None:
        """The job is over."""


def open_displays(config: LogConfig, *, is_alone: bool) -> list[Display]:
    """Those that the settings ask for.

    Args:
        config: the settings.
        is_alone: no launcher stands between this process and the terminal.

    Raises:
        LaunchError: a library is missing, a folder cannot be written, or a port is taken.
    """
    displays: list[Display] = [Console(is_live=is_alone and is_terminal())]
    if config.tensorboard:
        displays.append(TensorBoard(config.tensorboard))
    if config.prometheus:
        displays.append(Prometheus(config.prometheus))
    return displays
